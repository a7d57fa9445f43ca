//! Tests that `Json` and `MessagePack` either preserve a value exactly or fail to encode it.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::error::Error;
use std::fmt::Debug;

use raftwright::testing::Random;
use raftwright::{Codec, Json, MessagePack};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// A value that covers serde's whole data model, and the attributes that change its representation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Tree {
    Unit,
    Bool(bool),
    Signed(i8, i16, i32, i64, i128),
    Unsigned {
        a: u8,
        b: u16,
        c: u32,
        d: u64,
        e: u128,
    },
    F32(f32),
    F64(f64),
    Text(char, String),
    Structs(Marker, Newtype, (u8, ())),
    Optional(Option<Box<Self>>),
    List(Vec<Self>),
    Set(HashSet<u64>),
    Map(HashMap<String, Self>),
    NumberKeys(BTreeMap<i128, Self>),
    Json(Value),
    Untagged(Untagged),
    Tagged(Tagged),
    Flattened(Flattened),
    // JSON cannot represent some values of the following variants.
    TupleKeys(BTreeMap<(u8, u64), Self>),
    OptionalOption(
        #[expect(clippy::option_option, reason = "it is under test")] Option<Option<u8>>,
    ),
    OptionalUnit(Option<()>),
    OptionalFloat(Option<f64>),
    OptionalJson(Option<Value>),
    Skipped(Skipped),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Marker;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Newtype(Vec<u8>);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    First(u64),
    Second(u64),
    Wide(u128),
    Float(f32),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    Narrow { number: u64 },
    Wide { number: u128 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Flattened {
    name: u8,
    #[serde(flatten)]
    rest: BTreeMap<String, u8>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Skipped {
    #[serde(skip)]
    both_ways: u8,
    #[serde(skip_serializing)]
    on_write: Option<u8>,
}

/// Generates random trees, and records whether it has generated a value that JSON may not preserve.
struct Generator {
    random: Random,
    is_risky: bool,
}

impl Generator {
    /// Returns random bits, biased toward boundary values.
    fn bits(&mut self) -> u128 {
        match self.random.below(4) {
            0 => {
                [0, 1, u128::MAX, u128::MAX >> 1, 1 << 127, 1 << 63][self.random.below(6) as usize]
            }
            _ => self.random.next_u128(),
        }
    }

    fn float(&mut self) -> f64 {
        let edges = [-0.0, f64::MAX, 5e-324, 2087.19 + 431.3, f64::NAN, f64::NEG_INFINITY];
        let float = match self.random.below(3) {
            0 => edges[self.random.below(6) as usize],
            _ => f64::from_bits(self.random.next_u64()),
        };
        self.is_risky |= !float.is_finite();
        float
    }

    fn text(&mut self) -> String {
        let chars = ['a', '"', '\\', '\0', '\n', 'é', '\u{2028}', '\u{10ffff}'];
        (0..self.random.below(4)).map(|_| chars[self.random.below(8) as usize]).collect()
    }

    fn several<T, C: FromIterator<T>>(&mut self, item: impl Fn(&mut Self) -> T) -> C {
        (0..self.random.below(5)).map(|_| item(self)).collect()
    }

    fn json(&mut self) -> Value {
        let mut value =
            json!({ "float": self.float(), "text": self.text(), "null": null, "low": i64::MIN });
        if self.random.below(4) == 0 {
            self.is_risky = true;
            for _ in 0..110 + self.random.below(30) {
                value = Value::Array(vec![value]);
            }
        }
        value
    }

    fn tree(&mut self, depth: u32) -> Tree {
        let bits = self.bits();
        match self.random.below(if depth == 0 { 10 } else { 16 }) {
            0 => Tree::Bool(bits & 1 == 1),
            1 => Tree::Signed(bits as _, bits as _, bits as _, bits as _, bits as _),
            2 => Tree::Unsigned { a: bits as _, b: bits as _, c: bits as _, d: bits as _, e: bits },
            3 => {
                let float = f32::from_bits(bits as u32);
                self.is_risky |= !float.is_finite();
                Tree::F32(float)
            }
            4 => Tree::F64(self.float()),
            5 => Tree::Text(char::from_u32(bits as u32 % 0x11_0000).unwrap_or('x'), self.text()),
            6 => Tree::Structs(Marker, Newtype(self.text().into_bytes()), (bits as u8, ())),
            7 => Tree::Set(self.several(|it| it.bits() as u64)),
            8 => Tree::Json(self.json()),
            9 => self.risky_tree(bits),
            10 => Tree::Optional(None),
            11 => Tree::Optional(Some(Box::new(self.tree(depth - 1)))),
            12 => Tree::List(self.several(|it| it.tree(depth - 1))),
            13 => Tree::Map(self.several(|it| (it.text(), it.tree(depth - 1)))),
            14 => Tree::NumberKeys(self.several(|it| (it.bits() as i128, it.tree(depth - 1)))),
            _ => Tree::Unit,
        }
    }

    fn risky_tree(&mut self, bits: u128) -> Tree {
        self.is_risky = true;
        let choice = self.random.below(3) as usize;
        match self.random.below(10) {
            0 => Tree::TupleKeys(self.several(|_| ((1, bits as u64), Tree::Unit))),
            1 => Tree::OptionalOption([None, Some(None), Some(Some(1))][choice]),
            2 => Tree::OptionalUnit((choice == 0).then_some(())),
            3 => Tree::OptionalFloat(Some(self.float())),
            4 => Tree::OptionalJson([None, Some(Value::Null), Some(json!(1))][choice].clone()),
            5 => Tree::Skipped(Skipped {
                both_ways: choice as u8 & 1,
                on_write: (choice == 2).then_some(1),
            }),
            6 => Tree::Untagged(Untagged::Float(f32::from_bits(bits as u32))),
            7 => Tree::Untagged(
                [Untagged::First(1), Untagged::Second(1), Untagged::Wide(bits)][choice].clone(),
            ),
            8 if choice == 0 => Tree::Tagged(Tagged::Narrow { number: bits as u64 }),
            8 => Tree::Tagged(Tagged::Wide { number: bits }),
            _ => {
                let key = ["name", "other", ""][choice];
                Tree::Flattened(Flattened { name: 1, rest: [(key.into(), 2)].into() })
            }
        }
    }
}

/// Returns the sorted bytes of a value's debug output. Unlike `==`, which the codec itself uses,
/// this distinguishes -0.0 from 0.0. Sorting makes the result independent of the order of hash
/// tables.
fn fingerprint(value: &impl Debug) -> Vec<u8> {
    let mut text = format!("{value:?}").into_bytes();
    text.sort_unstable();
    text
}

#[test]
fn every_value_survives_exactly_or_is_rejected() {
    survives_or_is_rejected::<Json>();
    survives_or_is_rejected::<MessagePack>();
}

fn survives_or_is_rejected<C: Codec<Tree>>() {
    let mut rejected = 0;
    for seed in 0..20_000 {
        let mut generator = Generator { random: Random::new(seed), is_risky: false };
        let tree = generator.tree(4);
        match C::encode(&tree) {
            Ok(bytes) => {
                let decoded =
                    C::decode(&bytes).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
                assert_eq!(decoded, tree, "seed {seed}");
                assert!(fingerprint(&decoded) == fingerprint(&tree), "seed {seed}: {tree:?}");
            }
            Err(error) => {
                assert!(generator.is_risky, "seed {seed}: {tree:?} is refused: {error}");
                rejected += 1;
            }
        }
    }
    assert!((500..10_000).contains(&rejected), "{rejected} values are refused");
}

#[test]
fn each_kind_of_loss_is_rejected_with_its_cause() {
    const CHANGED: &str = "decoded as a different value";
    let deep = (0..127).fold(Value::Null, |value, _| Value::Array(vec![value]));
    for (tree, cause) in [
        (Tree::TupleKeys([((1, 2), Tree::Unit)].into()), "key must be a string"),
        (Tree::Json(deep), "recursion limit exceeded"),
        (Tree::F64(f64::NAN), "invalid type: null, expected f64"),
        (Tree::F32(f32::INFINITY), "invalid type: null, expected f32"),
        (Tree::Tagged(Tagged::Wide { number: 1 }), "u128 is not supported"),
        (Tree::OptionalFloat(Some(f64::INFINITY)), CHANGED),
        (Tree::OptionalOption(Some(None)), CHANGED),
        (Tree::OptionalUnit(Some(())), CHANGED),
        (Tree::OptionalJson(Some(Value::Null)), CHANGED),
        (Tree::Untagged(Untagged::Second(1)), CHANGED),
        (Tree::Skipped(Skipped { both_ways: 1, on_write: None }), CHANGED),
        (Tree::Skipped(Skipped { both_ways: 0, on_write: Some(1) }), CHANGED),
    ] {
        let error = Json::encode(&tree).expect_err("a loss");
        assert!(error.to_string().contains(cause), "{tree:?}: {error}");
        let has_source = error.source().is_some_and(|source| source.is::<serde_json::Error>());
        assert_eq!(has_source, cause != CHANGED, "{error}");
    }
    assert!(Json::encode(&Tree::Skipped(Skipped::default())).is_ok());
}

#[test]
fn equal_hash_maps_and_sets_have_equal_bytes() {
    type TagsAndIds = (HashSet<String>, Vec<u128>);
    #[derive(PartialEq, serde::Serialize, serde::Deserialize)]
    struct Tags {
        by_user: Option<HashMap<u32, TagsAndIds>>,
    }

    let encode = |_| {
        let tags = || (["c", "a", "b"].map(String::from).into(), vec![u128::MAX, 0]);
        Json::encode(&Tags { by_user: Some([2, 1].map(|user| (user, tags())).into()) })
            .expect("JSON")
    };
    let tags = format!(r#"[["a","b","c"],[{},0]]"#, u128::MAX);
    let expected = format!(r#"{{"by_user":{{"1":{tags},"2":{tags}}}}}"#);
    assert!((0..20).map(encode).all(|json| json == expected));
}

#[test]
fn message_pack_has_compound_keys_and_infinity_and_sorts_its_maps() {
    let encode = |_| {
        let map: HashMap<_, _> = (0..20).map(|key| ((key, 1), f64::INFINITY)).collect();
        MessagePack::encode(&(map, std::net::Ipv4Addr::LOCALHOST)).expect("encoded")
    };
    assert_eq!((0..20).map(encode).collect::<HashSet<_>>().len(), 1);
}

#[test]
fn deeply_nested_message_pack_is_an_error_and_not_a_stack_overflow() {
    let arrays_of_one = raftwright::Bytes::from(vec![0x91; 1_000_000]);
    assert!(<MessagePack as Codec<Value>>::decode(&arrays_of_one).is_err());
}
