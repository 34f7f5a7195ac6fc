//! Round trips of values and bytes.

use serde::{Deserialize, Serialize};

use super::*;

#[derive(Debug, Deserialize, PartialEq, Serialize)]
struct Order {
    item: String,
    count: u32,
}

fn order() -> Order {
    Order { item: "bread".to_owned(), count: 3 }
}

fn kind_of<T>(outcome: Result<T>) -> Option<ErrorKind> {
    outcome.err().map(|error| error.kind())
}

/// Values come back as they were, in both encodings, whichever codec reads them.
#[test]
fn values_come_back_as_they_were() {
    let codecs: [&dyn Codec; 2] = [&JsonCodec, &MsgpackCodec];
    for writer in codecs {
        let encoded = encode(writer, &order()).unwrap();
        for reader in codecs {
            let read: Order = decode(reader, &encoded.payload, &encoded.content_type).unwrap();
            assert_eq!(read, order());
        }
    }
    assert_eq!(encode(&JsonCodec, &"ä").unwrap().payload, "\"ä\"".as_bytes());
}

/// Bytes stay bytes, and are given to whoever wants bytes.
#[test]
fn bytes_stay_bytes() {
    let encoded = encode(&JsonCodec, &vec![0u8, 1, 255]).unwrap();
    assert_eq!(encoded.payload, [0, 1, 255]);
    assert_eq!(encoded.content_type, "application/octet-stream");
    let read: Vec<u8> = decode(&JsonCodec, &encoded.payload, &encoded.content_type).unwrap();
    assert_eq!(read, [0, 1, 255]);
    let json: Vec<u8> = decode(&JsonCodec, b"[1]", "application/json").unwrap();
    assert_eq!(json, b"[1]");
}

/// A task without payload is a null for types that have one, and ignored by the unit type.
#[test]
fn no_payload_is_nothing() {
    assert_eq!(decode::<Option<u32>>(&JsonCodec, b"", "").unwrap(), None);
    assert!(decode::<()>(&JsonCodec, b"", "").is_ok());
    assert!(decode::<()>(&JsonCodec, b"whatever", "text/plain").is_ok());
    assert_eq!(kind_of(decode::<u32>(&JsonCodec, b"", "")), Some(ErrorKind::Payload));
}

/// Bytes that do not match their content type are refused, whatever is wrong with them (R18).
// Covers R18.
#[test]
fn bytes_that_do_not_fit_are_refused() {
    let refused = [
        decode::<Order>(&JsonCodec, b"{\"item\": 1}", "application/json"),
        decode::<Order>(&JsonCodec, b"{", "application/json"),
        decode::<Order>(&JsonCodec, b"{}", "application/x-unknown"),
        decode::<Order>(&JsonCodec, b"{}", "application/octet-stream"),
        decode::<Order>(&JsonCodec, b"\xff\xff", "application/msgpack"),
        decode::<Order>(&JsonCodec, b"{\"item\":\"x\",\"count\":1} more", ""),
        decode::<Order>(
            &JsonCodec,
            br#"{"item":"x","count":1}"#,
            "application/json;transform=zlib",
        ),
    ];
    for outcome in refused {
        assert_eq!(kind_of(outcome), Some(ErrorKind::Payload));
    }
}

/// What cannot be encoded is an error of its own.
#[test]
fn values_without_a_form_are_refused() {
    let keyed_by_tuple = std::collections::BTreeMap::from([((1, 2), 3)]);
    assert_eq!(kind_of(encode(&JsonCodec, &keyed_by_tuple)), Some(ErrorKind::Payload));
}

struct Xor(u8);

impl Transform for Xor {
    fn name(&self) -> &'static str {
        "xor"
    }

    fn wrap(&self, payload: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(Some(payload.iter().map(|byte| byte ^ self.0).collect()))
    }

    fn unwrap(&self, payload: &[u8]) -> Result<Vec<u8>> {
        Ok(payload.iter().map(|byte| byte ^ self.0).collect())
    }
}

/// Transforms are undone in the other order, by the names in the content type.
#[test]
fn transforms_wrap_and_unwrap() {
    let zlib = ZlibTransform { min_bytes: 10, ..ZlibTransform::default() };
    let codec = TransformingCodec::new(JsonCodec, vec![Arc::new(zlib), Arc::new(Xor(7))]);
    let text = "long ".repeat(100);
    let encoded = encode(&codec, &text).unwrap();
    assert_eq!(encoded.content_type, "application/json;transform=zlib;transform=xor");
    assert!(encoded.payload.len() < text.len());
    let read: String = decode(&codec, &encoded.payload, &encoded.content_type).unwrap();
    assert_eq!(read, text);
    let short = encode(&codec, &1).unwrap();
    assert_eq!(short.content_type, "application/json;transform=xor");
    let wrapped = decode::<Vec<u8>>(&JsonCodec, &short.payload, &short.content_type);
    assert_eq!(kind_of(wrapped), Some(ErrorKind::Payload));
}

/// Compressed payloads that are cut off, no zlib at all, or too long are refused (R18).
// Covers R18.
#[test]
fn broken_compression_is_refused() {
    let zlib = ZlibTransform { min_bytes: 1, max_bytes: 1000 };
    let whole = zlib.wrap(&[0; 1000]).unwrap().unwrap();
    assert_eq!(zlib.unwrap(&whole).unwrap().len(), 1000);
    let long = zlib.wrap(&[0; 1001]).unwrap().unwrap();
    for broken in [&whole[..whole.len() - 5], b"no zlib", &long] {
        assert_eq!(kind_of(zlib.unwrap(broken)), Some(ErrorKind::Payload));
    }
    assert_eq!(zlib.wrap(b"xy").unwrap(), None);
}

/// Payloads of specs keep bytes as bytes and show nothing of what they hold.
#[test]
fn payloads_of_specs_tell_bytes_from_values() {
    assert_eq!(Payload::new(vec![1u8, 2]).as_bytes(), Some(&[1u8, 2][..]));
    assert_eq!(Payload::nothing().as_bytes(), Some(&[][..]));
    assert_eq!(Payload::new("secret").as_bytes(), None);
    assert_eq!(format!("{:?}", Payload::new("secret")), "Payload(value)");
    let encoded = Payload::new(order()).encode(&JsonCodec).unwrap().unwrap();
    assert_eq!(encoded.payload, br#"{"item":"bread","count":3}"#);
}

/// A payload takes whatever there is, and is encoded as what it holds.
#[test]
fn payloads_take_whatever_there_is() {
    for codec in [&JsonCodec as &dyn Codec, &MsgpackCodec] {
        for payload in [Payload::bytes(vec![0, 255]), Payload::new(order())] {
            let encoded = encode(codec, &payload).unwrap();
            let read: Payload = decode(codec, &encoded.payload, &encoded.content_type).unwrap();
            assert_eq!(
                serde_json::to_value(&read).unwrap(),
                serde_json::to_value(&payload).unwrap()
            );
            assert_eq!(read.as_bytes().is_some(), payload.as_bytes().is_some());
        }
    }
    assert_eq!(encode(&JsonCodec, &Payload::nothing()).unwrap().payload, b"null");
    let nothing: Payload = decode(&JsonCodec, b"", "").unwrap();
    assert_eq!(serde_json::to_value(nothing).unwrap(), serde_json::Value::Null);
}

/// Python and TypeScript send optional bytes raw, and Rust as a list.
#[test]
fn optional_bytes_are_read_raw_or_encoded() {
    let read = |payload: &[u8], media| decode::<Option<Vec<u8>>>(&JsonCodec, payload, media);
    assert_eq!(read(b"null", BYTES_TYPE).unwrap(), Some(b"null".to_vec()));
    assert_eq!(read(b"null", JSON_TYPE).unwrap(), None);
    assert_eq!(read(b"[7]", JSON_TYPE).unwrap(), Some(vec![7]));
}

/// A task can send raw bytes, and a wrapper that is encoded is not declared as raw bytes.
#[cfg(feature = "schemars")]
#[test]
fn a_wrapper_of_bytes_is_told_from_raw_bytes() {
    #[derive(Deserialize, Serialize, schemars::JsonSchema)]
    struct Scan(Vec<u8>);

    impl crate::Task for Scan {
        const KIND: &str = "scan";
        type Output = Vec<u8>;

        fn payload_of(task: Self) -> Payload {
            Payload::bytes(task.0)
        }
    }

    let spec: crate::TaskSpec = Scan(vec![7]).into();
    assert_eq!(spec.payload.as_bytes(), Some([7].as_slice()));
    let schemas = crate::Schemas::of::<Scan>();
    assert!(schemas.payload.unwrap().contains("maxItems"));
    assert!(!schemas.output.unwrap().contains("maxItems"));
}

/// A default such as a random id would change the declaration at every start.
#[cfg(feature = "schemars")]
#[test]
fn a_changing_default_is_not_declared() {
    #[derive(Deserialize, Serialize, schemars::JsonSchema)]
    struct Episode {
        #[serde(default = "crate::new_key")]
        default: String,
        #[serde(default)]
        season: u8,
    }

    impl crate::Task for Episode {
        const KIND: &str = "episode";
        type Output = Vec<Self>;
    }

    let [first, second] = [(); 2].map(|()| crate::Schemas::of::<Episode>());
    assert_eq!((&first.payload, first.output), (&second.payload, second.output));
    let payload = first.payload.unwrap();
    assert!(payload.contains(r#""default":{"type":"string"}"#));
    assert!(payload.contains(r#""default":0"#));
}

/// A task that sends raw bytes can be handled with its own type.
#[test]
fn raw_bytes_are_read_only_by_wrappers_of_bytes() {
    #[derive(Deserialize)]
    struct Scan(Vec<u8>);
    #[derive(Deserialize)]
    #[serde(transparent)]
    struct Generated<T>(T);

    fn read<T: DeserializeOwned + 'static>(bytes: &[u8]) -> Result<T> {
        decode(&JsonCodec, bytes, BYTES_TYPE)
    }

    for bytes in [b"".as_slice(), b"[7]"] {
        assert_eq!(read::<Scan>(bytes).unwrap().0, bytes);
        assert_eq!(read::<Generated<Vec<u8>>>(bytes).unwrap().0, bytes);
        assert_eq!(read::<Generated<Option<Vec<u8>>>>(bytes).unwrap().0.unwrap(), bytes);
        assert!(read::<Vec<i64>>(bytes).is_err());
        assert!(read::<Option<String>>(bytes).is_err());
    }
}

struct XorKey(u8);

impl Transform for XorKey {
    fn name(&self) -> &'static str {
        "xor"
    }

    fn wrap(&self, payload: &[u8]) -> Result<Option<Vec<u8>>> {
        self.unwrap(payload).map(Some)
    }

    fn unwrap(&self, payload: &[u8]) -> Result<Vec<u8>> {
        Ok(payload.iter().map(|byte| byte ^ self.0).collect())
    }
}

#[test]
fn transforms_of_one_name_each_undo_their_own_layer() {
    let codec = TransformingCodec::new(JsonCodec, vec![Arc::new(XorKey(1)), Arc::new(XorKey(2))]);
    let encoded = encode(&codec, &4444).unwrap();
    assert_eq!(decode::<i32>(&codec, &encoded.payload, &encoded.content_type).unwrap(), 4444);
}

/// Whether or not the two transforms share a name.
#[test]
fn a_nested_codec_reads_its_own_output() {
    for first in [Arc::new(Xor(1)) as Arc<dyn Transform>, Arc::new(XorKey(1))] {
        let inner = TransformingCodec::new(JsonCodec, vec![first]);
        let codec = TransformingCodec::new(inner, vec![Arc::new(XorKey(2))]);
        let encoded = encode(&codec, &4444).unwrap();
        assert_eq!(decode::<i32>(&codec, &encoded.payload, &encoded.content_type).unwrap(), 4444);
    }
}

/// Types that ask serde for bytes, as `bytes::Bytes` does, read a payload of raw bytes.
#[test]
fn byte_buffers_read_raw_bytes() {
    for raw in [&[][..], &[1, 254]] {
        let read: serde_bytes::ByteBuf = decode(&JsonCodec, raw, BYTES_TYPE).unwrap();
        assert_eq!(read.as_slice(), raw);
    }
    let array = |raw| decode::<serde_bytes::ByteArray<2>>(&JsonCodec, raw, BYTES_TYPE);
    assert_eq!(*array(&[1, 254]).unwrap(), [1, 254]);
    assert_eq!(kind_of(array(&[1, 2, 3])), Some(ErrorKind::Payload));
}
