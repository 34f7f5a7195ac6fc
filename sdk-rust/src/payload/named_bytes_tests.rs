//! Whole payloads of bytes that are not a `Vec<u8>`.

use std::any::type_name;
use std::collections::BTreeSet;

use serde::Serialize;
use serde_bytes::ByteBuf;

use crate::payload::named_bytes::WARNED;
use crate::payload::{JsonCodec, MsgpackCodec, Payload, decode, encode, encode_step_result};

/// A type of each test's own, since warnings are per process.
#[derive(Serialize)]
struct Named<const TEST: u8, T>(T);

fn was_warned_of<T>() -> bool {
    WARNED.lock().unwrap().contains(type_name::<T>())
}

/// Also checks that the value is written as before.
fn warns<T: Serialize + 'static>(value: T) -> bool {
    let value = Named::<0, T>(value);
    assert_eq!(encode(&JsonCodec, &value).unwrap().payload, serde_json::to_vec(&value).unwrap());
    was_warned_of::<Named<0, T>>()
}

#[test]
fn only_whole_bytes_are_warned_of() {
    assert!(warns(vec![1_u8]) && warns(&b"a"[..]) && warns(ByteBuf::from("a")));
    assert!(warns(Box::<[u8]>::from([])));
    assert!(!warns(vec![1_u16]) && !warns(BTreeSet::from([1_u8])) && !warns(Some(vec![1_u8])));
    assert!(!warns(vec![vec![1_u8]]) && !warns((ByteBuf::from("a"), u128::MAX)));
    encode(&JsonCodec, &vec![1_u8]).unwrap();
    assert!(!was_warned_of::<Vec<u8>>());
}

#[test]
fn a_submitted_value_is_warned_of_but_no_result_of_a_step() {
    let value = Named::<1, _>(vec![1_u8]);
    encode_step_result(&MsgpackCodec, &value).unwrap();
    let held = Payload::new(value);
    encode_step_result(&MsgpackCodec, &held).unwrap();
    encode(&MsgpackCodec, &(held.clone(), 0)).unwrap();
    assert!(!was_warned_of::<Named<1, Vec<u8>>>());
    held.encode(&MsgpackCodec).unwrap();
    assert!(was_warned_of::<Named<1, Vec<u8>>>());
}

#[test]
fn a_forwarded_value_is_not_warned_of() {
    let read: Payload = decode(&MsgpackCodec, b"\xc4\x01a", "application/msgpack").unwrap();
    assert_eq!(encode(&MsgpackCodec, &read).unwrap().payload, b"\xc4\x01a");
    assert!(!was_warned_of::<rmpv::Value>());
}
