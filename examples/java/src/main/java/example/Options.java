package example;

import java.io.File;
import java.util.Map;

/** Settings of a client or worker. Durations are seconds. */
public final class Options {
  public String endpoint = "127.0.0.1";
  public String token;
  public File tlsCa;
  public File tlsCert;
  public File tlsKey; // PEM, in PKCS #8.
  public double keepaliveInterval = 20;
  public double keepaliveTimeout = 10;

  // Workers only.
  public String pool = "";
  public String name = "java-" + ProcessHandle.current().pid();
  public Map<String, String> labels = Map.of();
  public int slots = 1;
  public double drainTimeout = 30;
  public double connectTimeout = 5;
  public double backoffInitial = 0.1;
  public double backoffMax = 5;
  public double sessionReset = 50;
  public boolean insecureRedirectHttp;
}
