//! Base64 in the types that serde buffers.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::{self, Debug};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::de::{DeserializeOwned, IgnoredAny, Visitor};
use serde::{Deserialize, Deserializer};
use serde_bytes::ByteBuf;
use serde_json::{Value as Json, json};

use crate::payload::doubts::WARNED;
use crate::payload::{decode, encode};
use crate::{Codec, ErrorKind, JsonCodec, MsgpackCodec, Slot, TransformingCodec};

pub(super) const MARKED: &str = "application/json;bytes=base64";

#[derive(Debug, PartialEq, Deserialize)]
pub(super) struct File<T> {
    pub(super) data: T,
}

#[derive(Debug, PartialEq, Deserialize)]
struct Flattened<O, T> {
    own: O,
    #[serde(flatten)]
    file: File<T>,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(untagged)]
pub(super) enum Either<A, B> {
    First(A),
    Second(B),
}
use Either::{First, Second};

#[derive(Debug, PartialEq, Deserialize)]
#[serde(tag = "type")]
enum Part {
    Text {
        data: String,
    },
    File {
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    #[serde(other)]
    Unknown,
}

fn bytes() -> ByteBuf {
    ByteBuf::from([0, 255])
}

/// Requires the value from both formats, and from strict codecs, which refuse every doubt.
#[track_caller]
fn assert_reads<T: DeserializeOwned + PartialEq + Debug + 'static>(sent: &Json, expected: &T) {
    assert_reads_as("base64", sent, expected);
}

#[track_caller]
fn assert_reads_as<T: DeserializeOwned + PartialEq + Debug + 'static>(
    form: &str,
    sent: &Json,
    expected: &T,
) {
    for codec in [&JsonCodec as &dyn Codec, &JsonCodec.strict(), &MsgpackCodec.strict()] {
        let encoded = encode(codec, sent).unwrap();
        let marked = format!("{};bytes={form}", encoded.content_type);
        assert_eq!(&decode::<T>(codec, &encoded.payload, &marked).unwrap(), expected, "{marked}");
    }
}

#[test]
fn a_buffered_field_gets_its_bytes() {
    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(tag = "type", content = "data")]
    enum Adjacent {
        File(ByteBuf),
    }
    let sent = json!({"data": "AP8=", "ignored": "abcd", "own": "AP8=", "type": "File"});
    let file = || File { data: bytes() };
    assert_reads(&sent, &Flattened { own: bytes(), file: file() });
    assert_reads(&sent, &Flattened { own: vec![0u8, 255], file: File { data: Some(bytes()) } });
    assert_reads(&sent, &Flattened { own: "AP8=".to_owned(), file: file() });
    assert_reads(&sent, &Part::File { data: vec![0, 255] });
    assert_reads(&sent, &Adjacent::File(bytes()));
    assert_reads(&sent, &First::<_, Json>(file()));
    assert_reads(&sent, &First::<_, IgnoredAny>(file()));
    assert_reads(&sent, &Second::<File<bool>, _>(file()));
    let after_vec = decode(&JsonCodec, sent.to_string().as_bytes(), MARKED);
    assert_eq!(Second::<File<Vec<u8>>, _>(file()), after_vec.unwrap());
    assert_reads(&sent, &Second::<File<std::net::IpAddr>, _>(file()));
    assert_reads(&json!("AP8="), &First::<_, String>(bytes()));
}

#[test]
fn other_buffered_fields_keep_their_text() {
    #[derive(Debug, PartialEq)]
    struct Decoding(Vec<u8>);
    impl<'de> Deserialize<'de> for Decoding {
        fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
            let letters = ByteBuf::deserialize(source)?;
            BASE64_STANDARD.decode(letters).map(Self).map_err(serde::de::Error::custom)
        }
    }
    fn flattened<T>(data: T) -> Flattened<ByteBuf, T> {
        Flattened { own: bytes(), file: File { data } }
    }
    let sent = json!({"data": "YWJj", "own": "AP8=", "type": "Text"});
    let text = || "YWJj".to_owned();
    assert_reads(&sent, &flattened(text()));
    assert_reads(&sent, &flattened(Json::from("YWJj")));
    assert_reads(&sent, &flattened(rmpv::Value::from("YWJj")));
    assert_reads(&sent, &flattened(Second::<bool, _>(rmpv::Value::from("YWJj"))));
    assert_reads(&sent, &flattened(Decoding(b"abc".to_vec())));
    assert_reads(&sent, &First::<_, IgnoredAny>(File { data: text() }));
    // The tag is also base64.
    assert_reads(&sent, &First::<_, Json>(Part::Text { data: text() }));
    assert_reads(&sent, &sent);
}

#[test]
fn errors_in_other_fields_do_not_hide_a_change_of_variant() {
    #[derive(Debug, PartialEq, Deserialize)]
    struct Sized {
        data: ByteBuf,
        size: Either<bool, u8>,
    }
    let expected = First::<_, IgnoredAny>(Sized { data: bytes(), size: Second(2) });
    assert_reads(&json!({"data": "AP8=", "size": 2}), &expected);
}

#[test]
fn text_from_the_sender_stays_text() {
    let payload = br#"{"own":"AP8=","data":{"a":["abcd"]}}"#;
    let texts = BTreeMap::from([("a".to_owned(), vec![ByteBuf::from("abcd")])]);
    for marks in ["", ";bytes=base64;text=data", ";bytes=base64;text=*"] {
        let read: Flattened<String, BTreeMap<String, Vec<ByteBuf>>> =
            decode(&JsonCodec.strict(), payload, &format!("application/json{marks}")).unwrap();
        assert_eq!(read.file.data, texts);
    }
}

#[test]
fn each_item_of_a_list_is_read_by_its_own_variant() {
    thread_local!(static READINGS: Cell<usize> = const { Cell::new(0) });
    #[derive(Debug, PartialEq)]
    struct Counting(Part);
    impl<'de> Deserialize<'de> for Counting {
        fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
            READINGS.set(READINGS.get() + 1);
            Part::deserialize(source).map(Self)
        }
    }
    for count in [2, 300] {
        let kind = |index: usize| ["Text", "File"][index % 2];
        let sent = (0..count).map(|index| json!({"type": kind(index), "data": "AP8="})).collect();
        let expected = (0..count).map(|index| match kind(index) {
            "Text" => Counting(Part::Text { data: "AP8=".to_owned() }),
            _ => Counting(Part::File { data: vec![0, 255] }),
        });
        READINGS.set(0);
        assert_reads(&sent, &expected.collect::<Vec<_>>());
        // Three codecs, and at most seven readings of an item. Only a small payload is tried whole.
        assert!(count == 2 || READINGS.get() <= 3 * 7 * count, "{}", READINGS.get());
    }
}

#[test]
fn a_large_payload_is_read_even_if_the_type_refuses_an_excerpt() {
    let data = || ByteBuf::from(vec![0xfe; 70_000]);
    let sent = json!({"own": [{"data": 1}, {"data": 2}], "data": BASE64_STANDARD.encode(data())});
    let file = || File { data: data() };
    assert_reads(&sent, &Flattened { own: IgnoredAny, file: file() });
    assert_reads(&sent, &Flattened { own: (File { data: 1 }, File { data: 2 }), file: file() });
}

#[test]
fn a_map_of_many_files_stays_within_the_limit_of_the_trials() {
    let data = || ByteBuf::from(vec![1; 180]);
    let names = || (0..200).map(|number| number.to_string());
    let sent: BTreeMap<_, _> = names().map(|name| (name, BASE64_STANDARD.encode(data()))).collect();
    let files: BTreeMap<_, _> = names().map(|name| (name, data())).collect();
    let expected = Flattened { own: 1, file: File { data: files } };
    assert_reads(&json!({"own": 1, "data": sent}), &expected);
}

#[test]
fn a_wide_integer_outside_the_excerpts_is_still_read() {
    let item = |own: u128, data: &str| format!(r#"{{"own":[{own},"{data}"],"data":"x"}}"#);
    let payload = format!("[{},{}]", item(1, &"A".repeat(70_000)), item(1 << 64, ""));
    let read: Vec<Flattened<(u128, ByteBuf), String>> =
        decode(&JsonCodec, payload.as_bytes(), MARKED).unwrap();
    assert_eq!((read[0].own.1.len(), read[1].own.0), (52_500, 1 << 64));
}

#[test]
fn text_or_bytes_is_warned_of_or_refused() {
    type Read = BTreeMap<String, Either<String, ByteBuf>>;
    let payload = br#"{"either":"AP8="}"#;
    let read: Read = decode(&JsonCodec, payload, MARKED).unwrap();
    assert_eq!(read["either"], First("AP8=".to_owned()));
    decode::<Option<Read>>(&JsonCodec, payload, MARKED).unwrap();
    let types = WARNED.lock().unwrap().iter().filter(|(_, field, _)| field == "either").count();
    assert_eq!(types, 2);
    let strict = TransformingCodec::new(MsgpackCodec.strict(), Vec::new());
    let error = decode::<Read>(&strict, payload, MARKED).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Payload);
    assert!(error.message().contains(r#"field "either" may be misread"#), "{error}");
    decode::<Read>(&strict, br#"{"either":"some text"}"#, MARKED).unwrap();
}

#[test]
fn a_type_that_cannot_be_tried_is_warned_of_or_refused() {
    let payload = br#"{"own":18446744073709551616,"data":"AP8="}"#;
    let read: Flattened<u128, String> = decode(&JsonCodec, payload, MARKED).unwrap();
    assert_eq!((read.own, read.file.data.as_str()), (1 << 64, "AP8="));
    decode::<Flattened<u128, ByteBuf>>(&JsonCodec.strict(), payload, MARKED).unwrap_err();
}

#[test]
fn a_callback_of_the_caller_is_refused_only_for_buffered_bytes() {
    fn read<T: DeserializeOwned>() -> crate::Result<Option<T>> {
        let mut value = None;
        let mut read = |source: &mut dyn erased_serde::Deserializer<'_>| {
            erased_serde::deserialize(source).map(|read| value = Some(read))
        };
        let payload = br#"{"own":"AP8=","data":"AP8="}"#;
        JsonCodec.strict().decode(payload, MARKED, Slot::Typed(&mut read)).map(|()| value)
    }
    assert_eq!(read::<Flattened<ByteBuf, String>>().unwrap().unwrap().own, bytes());
    read::<Flattened<String, ByteBuf>>().unwrap_err();
}

/// Takes text and binary, but no list.
#[derive(Debug, PartialEq)]
struct ByHand<const ASKS_FOR_BYTES: bool>(Vec<u8>);

impl<'de, const ASKS_FOR_BYTES: bool> Deserialize<'de> for ByHand<ASKS_FOR_BYTES> {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        struct Plain;
        impl Visitor<'_> for Plain {
            type Value = Vec<u8>;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("text or binary")
            }

            fn visit_str<E>(self, text: &str) -> Result<Vec<u8>, E> {
                Ok(text.into())
            }

            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
                Ok(bytes.into())
            }
        }
        if ASKS_FOR_BYTES { source.deserialize_bytes(Plain) } else { source.deserialize_str(Plain) }
            .map(Self)
    }
}

#[test]
fn a_hand_written_visitor_gets_the_bytes_that_it_asks_for() {
    let sent = json!({"data": "AP8=", "own": "AP8="});
    let file = || File { data: ByHand::<true>(vec![0, 255]) };
    assert_reads(&sent, &Flattened { own: file().data, file: file() });
    assert_reads(&sent, &First::<_, Json>(file()));
    assert_reads(&sent, &Second::<File<()>, _>(file()));
}

#[test]
fn a_visitor_for_text_that_tolerates_binary_keeps_its_text_or_is_refused() {
    type Read = Flattened<u8, ByHand<false>>;
    let payload = br#"{"own":1,"data":"abcd"}"#;
    assert_eq!(decode::<Read>(&JsonCodec, payload, MARKED).unwrap().file.data.0, b"abcd");
    decode::<Read>(&JsonCodec.strict(), payload, MARKED).unwrap_err();
}

#[test]
fn a_catch_all_that_takes_only_the_excerpt_does_not_hide_bytes() {
    let file = || File { data: ByteBuf::from(vec![0xfe; 30_000]) };
    let item = json!({"data": BASE64_STANDARD.encode(file().data)});
    let pair = json!([item, item]);
    assert_reads(&pair, &First::<_, Json>((file(), file())));
    assert_reads(&pair, &First::<_, IgnoredAny>((file(), file())));
    let expected = vec![First((file(), file())), Second(Vec::<File<String>>::new())];
    assert_reads(&json!([pair, []]), &expected);
    // This struct looks like a collection, so its excerpts lack a field.
    let mut wide: Json = (0..40).map(|number| (number.to_string(), json!({}))).collect();
    (wide["own"], wide["data"]) = (item.clone(), item["data"].clone());
    let expected = vec![First(Flattened { own: file(), file: file() }), Second(json!(1))];
    assert_reads(&json!([wide, 1]), &expected);
}

#[test]
fn a_catch_all_that_takes_only_the_whole_keeps_its_text() {
    let sent = json!([{"data": "YWJj".repeat(20_000)}, {"data": true}]);
    assert_reads(&sent, &Second::<Vec<File<ByteBuf>>, _>(sent.clone()));
}

#[test]
fn a_long_list_with_a_catch_all_stays_within_the_limit_of_the_trials() {
    let other = || json!({"name": "abcd".repeat(50)});
    let sent = (0..200).flat_map(|_| [json!({"data": "AP8=", "id": "abcd"}), other()]).collect();
    let expected = (0..200).flat_map(|_| [First(File { data: bytes() }), Second(other())]);
    assert_reads(&sent, &expected.collect::<Vec<_>>());
}

#[test]
fn an_item_of_a_large_tuple_is_not_read_as_the_first() {
    let data = ByteBuf::from(vec![0xfe; 70_000]);
    let sent = json!({"own": 1, "data": [{"data": "x"}, {"data": BASE64_STANDARD.encode(&data)}]});
    let data = (File { data: "x".to_owned() }, File { data });
    assert_reads(&sent, &Flattened { own: 1, file: File { data } });
}

#[test]
fn a_node_buffer_becomes_bytes_only_for_a_field_that_wants_them() {
    let buffer = json!({"type": "Buffer", "data": [0, 255]});
    let sent = json!({"own": buffer, "data": buffer});
    assert_reads(&sent, &Flattened { own: buffer.clone(), file: File { data: bytes() } });
    assert_reads(&sent, &Flattened { own: bytes(), file: File { data: vec![0_u8, 255] } });
    assert_reads(&buffer, &Either::<ByteBuf, Json>::First(bytes()));
    assert_reads(&buffer, &Either::<Vec<Json>, Json>::Second(buffer.clone()));
    let parts: Vec<_> = (0..100).map(|_| Part::File { data: vec![0, 255] }).collect();
    assert_reads(&vec![json!({"type": "File", "data": buffer}); 100].into(), &parts);
}

#[test]
fn url_safe_base64_is_decoded() {
    let (sent, data) = (json!({"own": "-_8=", "data": "-_8="}), ByteBuf::from([251, 255]));
    assert_reads_as(
        "base64url",
        &sent,
        &Flattened { own: data.to_vec(), file: File { data: data.clone() } },
    );
    assert_reads_as(
        "base64url",
        &sent,
        &Flattened { own: data, file: File { data: "-_8=".to_owned() } },
    );
}

#[test]
fn a_uuid_beside_bytes_is_not_base64() {
    let id = "6ba7b810-9dad-41d1-80b4-00c04fd430c8";
    let (sent, data) = (json!({"own": id, "data": id}), ByteBuf::from(id));
    assert_reads(&sent, &Flattened { own: data.clone(), file: File { data } });
    assert_reads(&json!(id), &Either::<String, ByteBuf>::First(id.to_owned()));
    assert_reads(&json!(id), &Either::<Vec<u8>, String>::Second(id.to_owned()));
}

#[test]
fn base64_in_the_details_of_a_failure_is_decoded() {
    let details_json = br#"{"data":"AP8="}"#.to_vec();
    let failure = crate::FailureInfo { code: String::new(), details_json };
    assert_eq!(failure.details::<File<ByteBuf>>().unwrap().data, bytes());
}

#[test]
fn text_beside_bytes_keeps_its_letters() {
    let strings = json!(["AAAAAAAA", "abcd", "AP8=", "abcd", "", "éé", "abc"]);
    let parts: [&[u8]; 7] = [&[0; 6], b"abcd", &[0, 255], b"abcd", b"", "éé".as_bytes(), b"abc"];
    let (form, data) = ("base64;strings=0+1+1+1", parts.map(ByteBuf::from));
    let sent = json!({"own": strings, "data": strings});
    assert_reads_as(form, &sent, &Flattened { own: data.clone(), file: File { data } });
    let marked = format!("{MARKED};strings=0+1+1");
    decode::<Vec<Vec<u8>>>(&JsonCodec, br#"["abcd","AP8="]"#, &marked).unwrap_err();
    let (sent, expected) = (json!(["abcd", "AP8="]), [ByteBuf::from("abcd"), bytes()]);
    assert_reads_as("base64;strings=0+1+1;text=*", &sent, &expected);
    // These counts are those of another payload.
    assert_reads_as("base64;strings=1+1", &json!(["AP8="]), &[bytes()]);
}

/// With its tag first, such an enum is not buffered, even if the tag looks like base64.
#[test]
fn an_adjacently_tagged_enum_reads_plain_bytes() {
    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(tag = "op", content = "with")]
    enum Edit {
        Mark { png: Vec<u8> },
    }
    let sent = json!([{"op": "Mark", "with": {"png": "AP8="}}, "x"]);
    let text: Either<u32, String> = Second("x".into());
    assert_reads(&sent, &(Edit::Mark { png: vec![0, 255] }, text));
}
