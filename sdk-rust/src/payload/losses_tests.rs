//! Values that a type changes or passes over without an error.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeOwned, Deserializer, IgnoredAny, Visitor};
use serde_bytes::ByteBuf;
use serde_json::{Value as Json, json};

use crate::payload::hidden_bytes_tests::{Either, File, MARKED};
use crate::payload::{JSON_TYPE, MSGPACK_TYPE, decode, watched};
use crate::{Codec, JsonCodec, Payload, Slot};

#[derive(Debug, PartialEq, Deserialize)]
struct Buffered<T> {
    #[serde(flatten)]
    inner: T,
}

#[derive(Debug, PartialEq, Deserialize)]
enum Status {
    Open,
    Closed(bool),
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(tag = "data")]
enum Tagged {
    Open,
}

/// Whether a strict codec refuses a payload, which the plain one must read.
#[track_caller]
fn is_refused<T: DeserializeOwned + 'static>((payload, media): (&[u8], &str)) -> bool {
    decode::<T>(&JsonCodec, payload, media).unwrap();
    decode::<T>(&JsonCodec.strict(), payload, media).is_err()
}

fn packed(data: impl serde::Serialize) -> Vec<u8> {
    rmp_serde::to_vec(&BTreeMap::from([("data", data)])).unwrap()
}

#[track_caller]
fn assert_only_json_values_are_refused(sent: (&[u8], &str)) {
    assert!(is_refused::<Json>(sent));
    assert!(is_refused::<File<Option<Json>>>(sent));
    assert!(is_refused::<Buffered<BTreeMap<String, Json>>>(sent));
    assert!(is_refused::<Either<File<bool>, Json>>(sent));
    assert!(!is_refused::<File<f64>>(sent));
    assert!(!is_refused::<Buffered<File<f64>>>(sent));
    assert!(!is_refused::<Buffered<File<IgnoredAny>>>(sent));
    assert!(!is_refused::<Either<File<f64>, Json>>(sent));
}

#[test]
fn nan_in_a_json_value_is_a_loss() {
    for payload in [packed(f64::NAN), packed(f32::NEG_INFINITY)] {
        let sent = (&payload[..], MSGPACK_TYPE);
        assert_only_json_values_are_refused(sent);
        assert!(!is_refused::<Payload>(sent));
    }
    assert!(!is_refused::<Json>((&packed(1e30), MSGPACK_TYPE)));
    let many = packed(vec![f64::NAN; 2000]);
    assert!(!is_refused::<Buffered<File<Vec<f64>>>>((&many, MSGPACK_TYPE)));
}

#[test]
fn an_integer_for_the_name_of_a_variant_is_a_loss() {
    assert!(is_refused::<Tagged>((&packed(0), MSGPACK_TYPE)));
    assert!(!is_refused::<Tagged>((&packed("Open"), MSGPACK_TYPE)));
    assert!(is_refused::<File<Status>>((&packed(0), MSGPACK_TYPE)));
    assert!(is_refused::<File<Vec<Option<Status>>>>((&packed([0]), MSGPACK_TYPE)));
    assert!(is_refused::<File<Status>>((&packed(BTreeMap::from([(1, true)])), MSGPACK_TYPE)));
    assert!(!is_refused::<File<Status>>((&packed("Open"), MSGPACK_TYPE)));
    assert!(!is_refused::<File<Either<Status, u8>>>((&packed(0), MSGPACK_TYPE)));
}

#[test]
fn an_integer_for_a_buffered_variant_is_a_loss() {
    let closed = packed(BTreeMap::from([(1, true)]));
    let sent = (&closed[..], MSGPACK_TYPE);
    assert!(is_refused::<Buffered<File<Status>>>(sent));
    assert!(is_refused::<Buffered<Option<File<Status>>>>(sent));
    assert!(is_refused::<File<Either<Status, IgnoredAny>>>(sent));
    assert!(!is_refused::<File<Either<BTreeMap<u8, bool>, Status>>>(sent));
    let read: Buffered<File<Status>> = decode(&JsonCodec, sent.0, sent.1).unwrap();
    assert_eq!(read.inner.data, Status::Closed(true));
    for other in [packed(BTreeMap::from([(1, "text")])), packed(BTreeMap::from([(2, true)]))] {
        assert!(!is_refused::<File<Either<Status, IgnoredAny>>>((&other, MSGPACK_TYPE)));
    }
    for sent in [(&packed(0)[..], MSGPACK_TYPE), (br#"{"data":0}"#, JSON_TYPE)] {
        assert!(is_refused::<Buffered<Tagged>>(sent));
        assert!(is_refused::<Either<Tagged, IgnoredAny>>(sent));
        assert!(!is_refused::<Buffered<File<u8>>>(sent));
        assert!(!is_refused::<File<Either<Status, u8>>>(sent));
    }
}

#[test]
fn a_visitor_of_unsigned_integers_neither_hides_nor_causes_a_loss() {
    type Record = Either<Tagged, File<u8>>;
    struct Unsigned;
    impl<'de> Deserialize<'de> for Unsigned {
        fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
            source.deserialize_u64(Self)
        }
    }
    impl Visitor<'_> for Unsigned {
        type Value = Self;
        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("an unsigned integer")
        }
        fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
            Ok(self)
        }
    }
    for sent in [(&packed(1)[..], MSGPACK_TYPE), (br#"{"data":1}"#, JSON_TYPE)] {
        assert!(!is_refused::<Buffered<File<Unsigned>>>(sent));
        let read = decode::<File<Either<Unsigned, i64>>>(&JsonCodec.strict(), sent.0, sent.1);
        assert!(matches!(read.unwrap().data, Either::First(Unsigned)));
    }
    let is_lost = |sent: &str| {
        let sent = format!(r#"{{"data":{sent}}}"#);
        is_refused::<Buffered<File<(Record, Unsigned, Record)>>>((sent.as_bytes(), JSON_TYPE))
    };
    assert!(is_lost(r#"[{"data":7}, 5, {"data":0}]"#));
    assert!(!is_lost(r#"[{"data":7}, 5, {"data":"Open"}]"#));
    let many = packed((vec![BTreeMap::from([("data", 7)]); 100], 5));
    assert!(!is_refused::<Buffered<File<(Vec<Record>, Unsigned)>>>((&many, MSGPACK_TYPE)));
}

#[test]
fn a_wide_integer_in_a_json_value_is_a_loss() {
    for number in [(1i128 << 64) + 1, -(1 << 63) - 1, 10i128.pow(30)] {
        let payload = format!(r#"{{"text":"\"\\","data":{number}}}"#);
        let sent = (payload.as_bytes(), JSON_TYPE);
        assert_only_json_values_are_refused(sent);
        assert!(is_refused::<Payload>(sent));
        assert!(!is_refused::<File<i128>>(sent));
    }
    let kept = br#"[100000000000000000000, 18446744073709551615, 18446744073709551617.0,
        1e30, "\" 18446744073709551617"]"#;
    assert!(!is_refused::<Json>((kept, JSON_TYPE)));
}

#[test]
fn bytes_that_pass_over_a_plain_vec_are_a_loss() {
    let binary = packed(ByteBuf::from([0, 255]));
    for sent in [(&br#"{"data":"AP8="}"#[..], MARKED), (&binary, MSGPACK_TYPE)] {
        assert!(is_refused::<Either<File<Vec<u8>>, IgnoredAny>>(sent));
        assert!(is_refused::<Either<File<[u8; 2]>, rmpv::Value>>(sent));
        assert!(is_refused::<Buffered<Option<File<Vec<u8>>>>>(sent));
        assert!(!is_refused::<Either<File<Vec<u32>>, IgnoredAny>>(sent));
        assert!(!is_refused::<Either<File<u8>, File<ByteBuf>>>(sent));
    }
}

#[test]
fn several_plain_vecs_do_not_hide_each_other() {
    type Read = Either<BTreeMap<String, Vec<Vec<u8>>>, Json>;
    for text in ["AP8=".to_owned(), "abcd".repeat(10_000)] {
        let sent = json!({"a": [text, text], "b": [text]});
        let payload = sent.to_string().into_bytes();
        assert!(is_refused::<Read>((&payload, MARKED)));
        assert_eq!(decode::<Read>(&JsonCodec, &payload, MARKED).unwrap(), Either::Second(sent));
    }
}

#[test]
fn bytes_beside_an_enum_that_passes_binary_on_are_no_loss() {
    type Body = Either<String, ByteBuf>;
    let binary = packed((ByteBuf::from([200, 1]), ByteBuf::from([200, 2])));
    let sent = (&binary[..], MSGPACK_TYPE);
    assert!(!is_refused::<File<(ByteBuf, Body)>>(sent));
    assert!(!is_refused::<File<(Vec<u8>, Body)>>(sent));
    assert!(!is_refused::<Buffered<File<(ByteBuf, Body)>>>(sent));
    assert!(is_refused::<File<(Either<Vec<u8>, IgnoredAny>, Body)>>(sent));
}

#[test]
fn binary_that_a_variant_for_text_takes_from_one_for_bytes_is_a_loss() {
    type Body = Either<String, ByteBuf>;
    for text in ["WEBVTT".to_owned(), String::new(), "€".repeat(30_000)] {
        let binary = packed(ByteBuf::from(text.clone()));
        let sent = (&binary[..], MSGPACK_TYPE);
        assert!(is_refused::<File<Body>>(sent));
        assert!(is_refused::<File<Option<Either<Body, IgnoredAny>>>>(sent));
        assert!(is_refused::<Either<File<String>, File<ByteBuf>>>(sent));
        assert!(is_refused::<Either<File<bool>, File<Body>>>(sent));
        assert!(!is_refused::<File<String>>(sent));
        assert!(!is_refused::<Buffered<File<String>>>(sent));
        assert!(!is_refused::<File<Either<ByteBuf, String>>>(sent));
        assert!(!is_refused::<File<Either<bool, String>>>(sent));
        assert!(!is_refused::<File<Either<String, Either<bool, rmpv::Value>>>>(sent));
        assert!(!is_refused::<Either<File<String>, IgnoredAny>>(sent));
        assert!(!is_refused::<File<Body>>((&packed(text), MSGPACK_TYPE)));
    }
    assert!(!is_refused::<File<Body>>((&packed(ByteBuf::from([255])), MSGPACK_TYPE)));
    let many = packed((ByteBuf::from("a"), vec![ByteBuf::from("WEBVTT"); 300]));
    let sent = (&many[..], MSGPACK_TYPE);
    assert!(is_refused::<File<(String, Vec<Body>)>>(sent));
    assert!(!is_refused::<File<(String, Vec<Either<bool, ByteBuf>>)>>(sent));
    let read: File<(String, Vec<Body>)> = decode(&JsonCodec, sent.0, sent.1).unwrap();
    assert_eq!(read.data.1[299], Either::First("WEBVTT".to_owned()));
}

#[test]
fn binary_outside_an_untagged_enum_needs_no_trial() {
    #[derive(Deserialize)]
    #[serde(tag = "type")]
    enum Tagged {
        File(IgnoredAny),
    }
    fn is_tried<T: DeserializeOwned>() -> bool {
        let sent = b"\x92\x01\x82\xa4type\xa4File\xa4data\xc4\x01a";
        let mut source = rmp_serde::Deserializer::new(&sent[..]);
        let mut source = <dyn erased_serde::Deserializer<'_>>::erase(&mut source);
        let read = || watched::deserialize::<(Either<bool, u8>, T)>(&mut source).map(drop).unwrap();
        watched::observe(read).1.has_utf8_binary
    }
    assert!(is_tried::<Either<bool, File<ByteBuf>>>());
    assert!(!is_tried::<File<ByteBuf>>());
    assert!(!is_tried::<Buffered<File<ByteBuf>>>());
    assert!(!is_tried::<Tagged>());
}

const WIDE: &[u8] = br#"{"data":18446744073709551617}"#;

#[test]
fn a_wide_integer_in_any_buffered_untyped_value_is_a_loss() {
    fn refusals<T: DeserializeOwned + 'static>() -> [bool; 3] {
        #[derive(Deserialize)]
        #[serde(tag = "type")]
        enum Tagged<T> {
            File(T),
        }
        let tagged = br#"{"type":"File","data":18446744073709551617}"#;
        [
            is_refused::<Buffered<File<T>>>((WIDE, JSON_TYPE)),
            is_refused::<Either<File<T>, IgnoredAny>>((WIDE, JSON_TYPE)),
            is_refused::<Tagged<File<T>>>((tagged, JSON_TYPE)),
        ]
    }
    let untyped = [refusals::<serde_json::Number>(), refusals::<rmpv::Value>(), refusals::<Json>()];
    assert_eq!(untyped, [[true; 3]; 3]);
    assert_eq!([refusals::<f64>(), refusals::<IgnoredAny>()], [[false; 3]; 2]);
}

/// What is generated for Python's `int | float`.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(untagged)]
enum Amount {
    Integer(i64),
    Unsigned(u64),
    Number(f64),
}

#[test]
fn a_wide_integer_in_an_enum_of_numbers_is_a_loss() {
    let refusals = |number: &str| {
        let payload = format!(r#"{{"data":{number}}}"#);
        let many = format!(r#"{{"data":[{}{number}]}}"#, "1,0.5,".repeat(20_000));
        let sent = (payload.as_bytes(), JSON_TYPE);
        [
            is_refused::<Amount>((number.as_bytes(), JSON_TYPE)),
            is_refused::<File<Option<Amount>>>(sent),
            is_refused::<Buffered<File<Amount>>>(sent),
            is_refused::<Either<File<bool>, File<Amount>>>(sent),
            is_refused::<File<Vec<Amount>>>((many.as_bytes(), JSON_TYPE)),
        ]
    };
    for number in ["18446744073709551617", "-9223372036854775809", &"9".repeat(50)] {
        assert_eq!(refusals(number), [true; 5], "{number}");
    }
    // The last is how Go and JavaScript write 1e20.
    for number in ["18446744073709551615", "1.8446744073709552e19", "1e30", "100000000000000000000"]
    {
        assert_eq!(refusals(number), [false; 5], "{number}");
    }
    for number in [1e30, f64::NAN] {
        assert!(!is_refused::<File<Amount>>((&packed(number), MSGPACK_TYPE)));
    }
    assert!(!is_refused::<File<Either<String, f64>>>((WIDE, JSON_TYPE)));
    assert!(!is_refused::<(f64, Amount)>((b"[18446744073709551617,0.5]", JSON_TYPE)));
}

#[test]
fn a_callback_of_the_caller_does_not_lose_a_number_unnoticed() {
    let calls = |codec: &dyn Codec, payload: &[u8], media| {
        let mut count = 0;
        let mut read = |source: &mut dyn erased_serde::Deserializer<'_>| {
            count += 1;
            erased_serde::deserialize::<Json>(source).map(drop)
        };
        codec.decode(payload, media, Slot::Typed(&mut read)).ok().map(|()| count)
    };
    for (payload, media) in [(WIDE, JSON_TYPE), (&packed(f64::NAN), MSGPACK_TYPE)] {
        assert_eq!(calls(&JsonCodec, payload, media), Some(1));
        assert_eq!(calls(&JsonCodec.strict(), payload, media), None);
    }
    assert_eq!(calls(&JsonCodec.strict(), b"1e30", JSON_TYPE), Some(1));
    assert_eq!(calls(&JsonCodec.strict(), &packed(1e30), MSGPACK_TYPE), Some(1));
}

#[test]
fn the_name_of_a_colour_beside_bytes_is_no_loss() {
    type Read = (Either<[u8; 3], String>, ByteBuf);
    let payload = br#"["blue","AP8="]"#;
    assert!(!is_refused::<Read>((payload, &format!("{MARKED};strings=0+1+1"))));
    assert!(is_refused::<Read>((payload, MARKED)));
}
