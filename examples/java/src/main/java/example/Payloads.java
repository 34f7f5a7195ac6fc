package example;

import com.google.gson.*;
import com.google.protobuf.ByteString;
import java.util.Locale;

/** Converts between values and payloads: JSON, raw bytes, or nothing. */
final class Payloads {
  private static final String JSON = "application/json";
  private static final String BYTES = "application/octet-stream";
  private static final Gson GSON =
      new GsonBuilder().serializeNulls().setStrictness(Strictness.STRICT).create();

  static String contentType(Object value) {
    return value instanceof byte[] ? BYTES : JSON;
  }

  static ByteString encode(Object value) {
    if (value instanceof byte[] bytes) return ByteString.copyFrom(bytes);
    try {
      return ByteString.copyFromUtf8(GSON.toJson(value));
    } catch (RuntimeException e) {
      throw TaskError.permanent("cannot encode the value: " + e.getMessage());
    }
  }

  /** Returns a {@code JsonElement} or a {@code byte[]}. */
  static Object decode(ByteString data, String contentType) {
    String type = contentType.split(";", -1)[0].strip().toLowerCase(Locale.ROOT);
    boolean known = type.isEmpty() || type.equals(JSON) || type.equals(BYTES);
    if (!known || contentType.contains(";transform=")) {
      throw TaskError.permanent("unsupported content type " + contentType);
    }
    if (type.equals(BYTES)) return data.toByteArray();
    if (type.isEmpty() && data.isEmpty()) return JsonNull.INSTANCE;
    String text = data.toStringUtf8();
    if (text.isBlank() || !data.isValidUtf8()) throw TaskError.permanent("not JSON in UTF-8");
    try {
      return GSON.fromJson(text, JsonElement.class);
    } catch (JsonParseException e) {
      throw TaskError.permanent("invalid JSON: " + e.getMessage());
    }
  }
}
