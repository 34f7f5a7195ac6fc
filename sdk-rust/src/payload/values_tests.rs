//! The table of values that all SDKs share, and the cases that only Rust has.

use std::collections::BTreeMap;

use rmpv::Value;
use serde_json::Value as Json;

use crate::payload::{MSGPACK_TYPE, MSGPACK_WRITTEN, decode, encode, encode_step_result};
use crate::{Codec, Encoded, ErrorKind, JsonCodec, MsgpackCodec, Payload};

fn from_hex(text: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).unwrap();
    (0..text.len()).step_by(2).map(byte).collect()
}

fn native(value: &Json) -> Value {
    let text = value["text"].as_str().unwrap_or_default();
    let parts = |name: &str| value[name].as_array().unwrap().iter().map(native);
    match value["type"].as_str().unwrap() {
        "null" => Value::Nil,
        "bool" | "int" => serde_json::from_str(text).unwrap(),
        "float" => Value::F64(text.parse().unwrap()),
        "string" => text.into(),
        "bytes" => Value::Binary(from_hex(text)),
        "list" | "set" => Value::Array(parts("items").collect()),
        "map" => Value::Map(parts("keys").zip(parts("items")).collect()),
        other => panic!("unknown type {other}"),
    }
}

#[test]
fn values_match_the_shared_table() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../conformance/vectors/values.json");
    let table: Json = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    for row in table["vectors"].as_array().unwrap() {
        for (name, codec) in [("json", &JsonCodec as &dyn Codec), ("msgpack", &MsgpackCodec)] {
            let cell = &row[name];
            let own = |key| cell["rust"].get(key).or(cell.get(key));
            let bytes = |text: &str| if name == "json" { text.into() } else { from_hex(text) };
            if cell["rust"]["write"] != "no_type" {
                let written = encode(codec, &native(&row["value"])).map(|made| made.payload);
                let expected = own("wire").unwrap().as_str().map(bytes).ok_or(ErrorKind::Payload);
                assert_eq!(written.map_err(|error| error.kind()), expected, "{name}: {row}");
            }
            if let Some(wire) = cell["wire"].as_str() {
                let read: Payload = decode(codec, &bytes(wire), "").unwrap();
                let expected = native(own("arrives").unwrap_or(&row["value"]));
                // Compared as bytes, so that NaN equals itself.
                assert_eq!(
                    rmp_serde::to_vec(&read).unwrap(),
                    rmp_serde::to_vec(&expected).unwrap(),
                    "{name}: {row}"
                );
            }
        }
    }
}

#[test]
fn json_refuses_nan_at_any_depth() {
    #[derive(serde::Serialize)]
    enum Reading {
        Taken { values: Vec<Option<(u8, f32)>> },
    }
    let reading = Reading::Taken { values: vec![None, Some((1, f32::NAN))] };
    assert!(encode(&JsonCodec, &reading).unwrap_err().message().contains("NaN"));
}

#[test]
fn typed_targets_read_timestamps_of_every_width() {
    for (wire, text) in [
        ("d6ff0000003c", "1970-01-01T00:01:00Z"),
        ("d7ff1d53530069a43175", "2026-03-01T12:30:45.123Z"),
        ("c70cff00000001ffffffffffffffff", "1969-12-31T23:59:59.000000001Z"),
    ] {
        let read: BTreeMap<u8, String> =
            decode(&MsgpackCodec, &from_hex(&format!("8101{wire}")), "").unwrap();
        assert_eq!(read[&1], text);
    }
}

#[test]
fn wide_integer_types_are_written_as_integers() {
    let written = encode(&MsgpackCodec, &(7u128, -1i128)).unwrap().payload;
    assert_eq!(written, [0x92, 7, 0xff]);
    assert_eq!(decode::<(u128, i128)>(&MsgpackCodec, &written, "").unwrap(), (7, -1));
    decode::<(u128, u128)>(&MsgpackCodec, &written, "").unwrap_err();
}

#[derive(Debug, PartialEq, serde::Deserialize, serde::Serialize)]
struct Ping;

#[derive(Debug, PartialEq, serde::Deserialize, serde::Serialize)]
enum Shape {
    Point,
    Circle(f32),
    Line(u8, u8),
    Box { width: u8 },
}

#[derive(Debug, PartialEq, serde::Deserialize, serde::Serialize)]
struct Record {
    host: std::net::IpAddr,
    ping: Ping,
    shapes: Vec<Shape>,
    wide: Option<i128>,
}

fn record() -> Record {
    let shapes = vec![Shape::Point, Shape::Circle(0.1), Shape::Line(1, 2), Shape::Box { width: 3 }];
    Record { host: [127, 0, 0, 1].into(), ping: Ping, shapes, wide: Some(-1) }
}

#[test]
fn msgpack_carries_what_json_would() {
    let [json, msgpack] = [&JsonCodec as &dyn Codec, &MsgpackCodec].map(|codec| {
        let payload = encode(codec, &record()).unwrap().payload;
        assert_eq!(decode::<Record>(codec, &payload, "").unwrap(), record());
        decode::<Json>(codec, &payload, "").unwrap()
    });
    assert_eq!(json, msgpack);
}

#[test]
fn msgpack_that_releases_stored_is_read() {
    let stored = rmp_serde::to_vec_named(&record()).unwrap();
    assert_eq!(decode::<Record>(&MsgpackCodec, &stored, "").unwrap(), record());
}

/// Seconds in its readable form, and milliseconds in its compact one.
#[derive(Debug, PartialEq)]
struct Millis(u32);

impl serde::Serialize for Millis {
    fn serialize<S: serde::Serializer>(&self, sink: S) -> Result<S::Ok, S::Error> {
        if sink.is_human_readable() {
            sink.serialize_f64(f64::from(self.0) / 1000.0)
        } else {
            sink.serialize_u32(self.0)
        }
    }
}

impl<'de> serde::Deserialize<'de> for Millis {
    fn deserialize<D: serde::Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        if source.is_human_readable() {
            let millis = f64::deserialize(source)? * 1000.0;
            millis.to_string().parse().map(Self).map_err(serde::de::Error::custom)
        } else {
            u32::deserialize(source).map(Self)
        }
    }
}

#[test]
fn the_compact_form_wins_only_without_a_form_parameter() {
    let read = |payload: &[u8], content_type| {
        decode::<Vec<Millis>>(&MsgpackCodec, payload, content_type).unwrap()
    };
    let stored = rmp_serde::to_vec_named(&[Millis(1500)]).unwrap();
    assert_eq!(read(&stored, "application/msgpack"), [Millis(1500)]);
    assert_eq!(read(&stored, "application/msgpack; FORM=plain"), [Millis(1_500_000)]);
    let written = encode(&MsgpackCodec, &vec![Millis(1500)]).unwrap();
    assert_eq!(read(&written.payload, &written.content_type), [Millis(1500)]);
    assert_eq!(read(&written.payload, "application/msgpack"), [Millis(1500)]);
}

#[test]
fn a_payload_without_a_form_is_sent_on_without_one() {
    let zlib = crate::ZlibTransform { min_bytes: 1, ..Default::default() };
    let zipping = crate::TransformingCodec::new(MsgpackCodec, vec![std::sync::Arc::new(zlib)]);
    let millis: Vec<_> = (0..100).map(|_| Millis(1500)).collect();
    let stored = rmp_serde::to_vec_named(&millis).unwrap();
    for codec in [&MsgpackCodec as &dyn Codec, &MsgpackCodec.strict(), &zipping] {
        for content_type in ["", MSGPACK_TYPE] {
            let read: Payload = decode(codec, &stored, content_type).unwrap();
            let submitted = Payload::new(read.clone()).encode(codec).map(Option::unwrap);
            for sent in [encode(codec, &read), encode_step_result(codec, &read), submitted] {
                let sent = sent.unwrap();
                let again: Payload = decode(codec, &sent.payload, &sent.content_type).unwrap();
                let Encoded { payload, content_type } = encode(codec, &again).unwrap();
                assert_eq!(decode::<Vec<Millis>>(codec, &payload, &content_type).unwrap(), millis);
            }
        }
    }
}

#[test]
fn a_payload_that_is_not_compact_is_sent_on_as_plain() {
    let with_timestamp = b"\x92\x02\xd6\xff\0\0\0\0";
    for (payload, content_type) in [
        (&b"\x02"[..], MSGPACK_WRITTEN),
        (b"\x02", "application/msgpack;bytes=base64"),
        (b"2", "application/json"),
        (b"2", ""),
        (with_timestamp, MSGPACK_TYPE),
    ] {
        let read: Payload = decode(&JsonCodec, payload, content_type).unwrap();
        assert_eq!(encode(&MsgpackCodec, &read).unwrap().content_type, MSGPACK_WRITTEN);
    }
}

#[test]
fn marked_base64_is_decoded_beside_a_type_with_two_forms() {
    let sent = rmp_serde::to_vec(&(2, "YWJj")).unwrap();
    let read: (Millis, serde_bytes::ByteBuf) =
        decode(&MsgpackCodec, &sent, "application/msgpack;bytes=base64").unwrap();
    assert_eq!(read, (Millis(2000), b"abc".to_vec().into()));
}

#[test]
fn types_without_arguments_take_every_form_of_none() {
    #[derive(serde::Deserialize)]
    struct Braces {}
    for (payload, media) in [
        (&b""[..], ""),
        (b"null", "application/json"),
        (b" { } ", "application/json"),
        (b"\xc0", "application/msgpack"),
        (b"\x80", "application/msgpack"),
    ] {
        decode::<Ping>(&JsonCodec, payload, media).unwrap();
        decode::<Braces>(&JsonCodec, payload, media).unwrap();
        decode::<Record>(&JsonCodec, payload, media).unwrap_err();
    }
    decode::<Ping>(&JsonCodec, br#"{"a":1}"#, "").unwrap_err();
}

#[test]
fn nested_bytes_are_read_in_the_form_of_every_sdk() {
    let json = br#"["AP8=", [0,255], {"type":"Buffer","data":[0,255]}]"#;
    assert_eq!(decode::<Vec<Vec<u8>>>(&JsonCodec, json, "").unwrap(), [[0, 255]; 3]);
    assert_eq!(
        decode::<Vec<Vec<u8>>>(&MsgpackCodec, &from_hex("91c40200ff"), "").unwrap(),
        [[0, 255]]
    );
    decode::<Vec<Vec<u32>>>(&JsonCodec, json, "").unwrap_err();
}

#[test]
fn a_type_that_asks_for_bytes_gets_them_from_base64() {
    // A `CString` is read as `serde_bytes` reads: from bytes, a list or a string.
    type Nested = BTreeMap<String, Vec<Result<Option<std::ffi::CString>, ()>>>;
    let read = |item: &str, content_type: &str| -> crate::Result<Vec<Vec<u8>>> {
        let json = format!(r#"{{"a":[{{"Ok":"Af8="}},{{"Ok":{item}}}]}}"#);
        let mut found = decode::<Nested>(&JsonCodec, json.as_bytes(), content_type)?;
        let items = found.remove("a").unwrap().into_iter();
        Ok(items.map(|it| it.unwrap().unwrap().into_bytes()).collect::<Vec<_>>())
    };
    let marked = "application/json; Bytes=base64";
    for item in [r#""Af8=""#, "[1,255]", r#"{"type":"Buffer","data":[1,255]}"#] {
        assert_eq!(read(item, marked).unwrap(), [[1, 255]; 2]);
    }
    assert_eq!(read(r#""some text""#, marked).unwrap()[1], b"some text");
    // Without the parameter a string is text, even if it could be base64.
    assert_eq!(read(r#""abcd""#, "application/json").unwrap(), [b"Af8=", b"abcd"]);
}

#[test]
fn an_error_beside_base64_is_about_the_wrong_field() {
    let (payload, marked) = (br#"["AQID", -1]"#, "application/json;bytes=base64");
    let error = decode::<(Vec<u8>, u32)>(&JsonCodec, payload, marked).unwrap_err();
    assert!(error.message().contains("`-1`"), "{error}");
}

#[test]
fn the_text_of_a_pydantic_model_is_not_taken_for_base64() {
    use std::ffi::CString;

    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct Mixed<B, D> {
        body: Vec<B>,
        data: D,
    }
    let sent = serde_json::json!({"body": ["abcd"], "data": "Af8="});
    for codec in [&JsonCodec as &dyn Codec, &MsgpackCodec] {
        let Encoded { payload, content_type } = encode(codec, &sent).unwrap();
        for marks in [";text=body", ";bytes=base64;text=other+body", ";text=*"] {
            let marked = format!("{content_type}{marks}");
            let error = decode::<Mixed<Vec<u8>, String>>(codec, &payload, &marked).unwrap_err();
            assert!(error.message().contains("wrote bytes as text"), "{marked}: {error}");
        }
        let marked = format!("{content_type};bytes=base64;text=body");
        let read: Mixed<String, Vec<u8>> = decode(codec, &payload, &marked).unwrap();
        assert_eq!(read, Mixed { body: vec!["abcd".into()], data: vec![1, 255] });
        let read: Mixed<CString, CString> = decode(codec, &payload, &marked).unwrap();
        assert_eq!(read, Mixed { body: vec![c"abcd".into()], data: c"\x01\xff".into() });
    }
}

#[test]
fn text_is_a_string_and_never_base64() {
    assert_eq!(decode::<String>(&JsonCodec, b"abcd", "text/plain").unwrap(), "abcd");
    decode::<Option<Vec<u8>>>(&JsonCodec, b"abcd", "text/plain").unwrap_err();
}

#[test]
fn integer_keys_and_their_digits_are_the_same_key() {
    let by_number: BTreeMap<i8, bool> = decode(&MsgpackCodec, b"\x81\xa2-1\xc3", "").unwrap();
    let by_name: BTreeMap<String, bool> = decode(&MsgpackCodec, b"\x81\xff\xc3", "").unwrap();
    assert!(by_number[&-1] && by_name["-1"]);
    decode::<(u8,)>(&MsgpackCodec, b"\x91\xa11", "").unwrap_err();
}

/// One value would overwrite the other.
#[test]
fn a_key_as_both_number_and_text_is_refused() {
    let (equal, distinct) = (b"\x82\x01\xc2\xa11\xc3", b"\x82\x01\xc2\xa12\xc3");
    decode::<BTreeMap<String, bool>>(&MsgpackCodec, equal, "").unwrap_err();
    decode::<BTreeMap<u8, bool>>(&MsgpackCodec, equal, "").unwrap_err();
    decode::<serde::de::IgnoredAny>(&MsgpackCodec, equal, "").unwrap();
    assert_eq!(decode::<BTreeMap<u8, bool>>(&MsgpackCodec, distinct, "").unwrap().len(), 2);
}

/// Python's `dict[float, …]` is declared, and so generated, as a map of strings.
#[test]
fn a_float_key_is_read_as_text() {
    for (key, text) in [(0.8_f64, "0.8"), (1.0, "1.0")] {
        let payload = [&b"\x81\xcb"[..], &key.to_be_bytes(), b"\xc3"].concat();
        let by_name: BTreeMap<String, bool> = decode(&MsgpackCodec, &payload, "").unwrap();
        assert!(by_name[text]);
    }
}

#[test]
fn a_null_in_some_warns_or_is_refused_unless_it_is_a_field() {
    use crate::payload::doubts::{Doubt, WARNED};

    #[derive(serde::Serialize)]
    struct Patch {
        #[allow(clippy::option_option)]
        name: Option<Option<u8>>,
    }

    for (plain, strict) in
        [(&JsonCodec as &dyn Codec, JsonCodec.strict()), (&MsgpackCodec, MsgpackCodec.strict())]
    {
        assert_eq!(encode(&strict, &Some(None::<u8>)).unwrap_err().kind(), ErrorKind::Payload);
        encode(&strict, &[Some(())]).unwrap_err();
        encode(&strict, &Some([None, Some(1)])).unwrap();
        encode(&strict, &Some(Ok::<(), u8>(()))).unwrap();
        encode(&strict, &Some(Patch { name: Some(None) })).unwrap();
        encode(plain, &Some(())).unwrap();
    }
    assert!(WARNED.lock().unwrap().iter().any(|(.., doubt)| *doubt == Doubt::NullInSome));
}

#[test]
fn an_offset_that_may_be_rounded_warns_or_is_refused() {
    use chrono::{FixedOffset, TimeZone as _};

    use crate::payload::doubts::{Doubt, WARNED};

    let at = |(year, offset_s)| {
        FixedOffset::east_opt(offset_s).unwrap().with_ymd_and_hms(year, 1, 1, 0, 0, 0).unwrap()
    };
    for (plain, strict) in
        [(&JsonCodec as &dyn Codec, JsonCodec.strict()), (&MsgpackCodec, MsgpackCodec.strict())]
    {
        for time in [(1890, 3208), (1934, -20712), (1972, -2670), (2020, 3208), (2020, -10)].map(at)
        {
            assert_eq!(encode(&strict, &[Some(time)]).unwrap_err().kind(), ErrorKind::Payload);
            encode(&strict, &Payload::new(BTreeMap::from([(time, 1)]))).unwrap_err();
            encode(&strict, &time.to_utc()).unwrap();
            assert_eq!(encode(plain, &time).unwrap(), encode(&strict, &time.to_rfc3339()).unwrap());
        }
        encode(&strict, &[(1890, 0), (1935, 3600), (2020, 20700)].map(at)).unwrap();
    }
    assert!(WARNED.lock().unwrap().iter().any(|(.., doubt)| *doubt == Doubt::RoundedOffset));
}

/// Generated types and Go's maps sort their keys, and serde buffers what precedes a tag.
#[test]
fn content_may_precede_its_tag() {
    #[derive(Debug, PartialEq, serde::Deserialize)]
    #[serde(tag = "type", content = "data")]
    enum Event {
        Paid(BTreeMap<u16, u8>),
        Scan(Vec<u8>),
        Many(Vec<Event>),
    }
    let text = r#"{"data": [{"data": {"2020": 1}, "type": "Paid"},
        {"data": "AP8=", "type": "Scan"}, {"type": "Scan", "data": [1]}], "type": "Many"}"#;
    let sent: Value = serde_json::from_str(text).unwrap();
    let paid = Event::Paid([(2020, 1)].into());
    let expected = Event::Many(vec![paid, Event::Scan(vec![0, 255]), Event::Scan(vec![1])]);
    for codec in [&JsonCodec.strict() as &dyn Codec, &MsgpackCodec.strict()] {
        let made = encode(codec, &sent).unwrap();
        for mark in ["", ";bytes=base64"] {
            let content_type = format!("{}{mark}", made.content_type);
            assert_eq!(decode::<Event>(codec, &made.payload, &content_type).unwrap(), expected);
        }
    }
}

/// A generated union is an untagged enum, and a generated map has text keys.
#[test]
fn a_buffered_map_reads_number_keys_as_text() {
    #[derive(Debug, PartialEq, serde::Deserialize)]
    #[serde(untagged)]
    enum Reserve {
        Total(u8),
        Yearly(BTreeMap<String, u8>),
    }
    let read = |key: Value| {
        let years = Value::Map(vec![(2020.into(), 1.into()), (key, 2.into())]);
        let made = encode(&MsgpackCodec, &(years, BTreeMap::from([(3, 4)]))).unwrap();
        decode::<(Reserve, BTreeMap<u8, u8>)>(&MsgpackCodec, &made.payload, &made.content_type)
    };
    let yearly = Reserve::Yearly([("2020".into(), 1), ("0.5".into(), 2)].into());
    assert_eq!(read(0.5.into()).unwrap(), (yearly, [(3, 4)].into()));
    assert_eq!(read("2020".into()).unwrap_err().kind(), ErrorKind::Payload);
}

/// Whether such a map is beside the one that needs text, in the same buffer, or inside it.
#[test]
fn a_map_that_takes_number_keys_keeps_them() {
    #[derive(Debug, PartialEq, serde::Deserialize)]
    #[serde(untagged)]
    enum Buffered<T> {
        Only(T),
    }
    use Buffered::Only;
    fn check<T: serde::de::DeserializeOwned + PartialEq + std::fmt::Debug + 'static>(
        sent: &(impl serde::Serialize + 'static),
        expected: &T,
    ) {
        let made = encode(&MsgpackCodec, sent).unwrap();
        let found = decode::<T>(&MsgpackCodec.strict(), &made.payload, &made.content_type);
        assert_eq!(&found.unwrap(), expected);
    }
    let numbers = || Value::Map(vec![(3.into(), 4.into())]);
    let texts = || BTreeMap::from([("3".to_owned(), 4u8)]);
    let pair = (numbers(), numbers());
    check(&pair, &(Only(texts()), numbers()));
    check(&pair, &Only((numbers(), texts())));
    check(&BTreeMap::from([(1, numbers())]), &Only(BTreeMap::from([("1".to_owned(), numbers())])));
    let many: Vec<_> = (0..500).map(|_| Only((texts(), numbers()))).collect();
    check(&vec![pair; 500], &many);
    let mut made = encode(&MsgpackCodec, &numbers()).unwrap().payload;
    let read = |it: &[u8]| decode::<Buffered<BTreeMap<String, u8>>>(&MsgpackCodec, it, "");
    assert!(read(&made).is_ok());
    made.push(0);
    assert!(read(&made).is_err(), "there is more behind the value");
}

/// A handler's map with bool keys is generated as one with text keys, also in a union.
#[test]
fn bool_keys_and_their_words_are_the_same_key() {
    #[derive(serde::Deserialize)]
    #[serde(untagged)]
    enum Buffered {
        Votes(BTreeMap<String, u8>),
    }
    let by_bool: BTreeMap<bool, u8> = decode(&MsgpackCodec, b"\x81\xa5false\x05", "").unwrap();
    let by_word: BTreeMap<String, u8> = decode(&MsgpackCodec, b"\x81\xc3\x06", "").unwrap();
    let Buffered::Votes(buffered) = decode(&MsgpackCodec, b"\x81\xc2\x07", "").unwrap();
    assert_eq!((by_bool[&false], by_word["true"], buffered["false"]), (5, 6, 7));
    let both = b"\x82\xc3\x05\xa4true\x06";
    decode::<BTreeMap<bool, u8>>(&MsgpackCodec, both, "").unwrap_err();
    decode::<BTreeMap<String, u8>>(&MsgpackCodec, both, "").unwrap_err();
    decode::<(bool,)>(&MsgpackCodec, b"\x91\xa4true", "").unwrap_err();
}

#[test]
fn an_f32_is_not_rounded_twice() {
    let written = encode(&MsgpackCodec, &f32::from_bits(0x15ae_43fd)).unwrap();
    let read: f32 = decode(&MsgpackCodec, &written.payload, "").unwrap();
    assert_eq!(read.to_bits(), 0x15ae_43fd);
}

#[test]
fn a_number_beyond_an_f32_is_refused() {
    for codec in [&MsgpackCodec as &dyn Codec, &JsonCodec] {
        let read = |number: f64| {
            let written = encode(codec, &vec![Some(number)]).unwrap();
            decode::<Vec<Option<f32>>>(codec, &written.payload, &written.content_type)
        };
        assert_eq!(read(3.402_823_5e38).unwrap(), [Some(f32::MAX)]);
        read(-1e39).unwrap_err();
    }
}

#[test]
fn a_fault_behind_unmarked_base64_is_named() {
    let payload = br#"["JVBERg==", "zzz"]"#;
    let error = decode::<(Vec<u8>, bool)>(&JsonCodec, payload, "application/json").unwrap_err();
    assert!(error.to_string().contains("expected a boolean"), "{error}");
}
