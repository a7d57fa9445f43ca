//! Values that are corrupt, or built to exhaust the stack or the memory.

use raftwright_values::kubernetes::Object;
use raftwright_values::{Format, Sign, difference, readable};

use crate::{custom_resource, field, fixture, protobuf};

/// Checks what must hold for any two values.
fn check(old: &[u8], new: &[u8]) {
    let context = || format!("{} -> {}", old.escape_ascii(), new.escape_ascii());
    assert!(!readable(new).text.contains(|it: char| it.is_control() && it != '\n'));
    Object::decode(new);
    let lines = difference(old, new);
    assert_eq!(lines.is_empty(), old == new, "{}", context());
    assert!(lines.iter().all(|line| !line.text.contains(char::is_control)), "{}", context());
    let without = |sign| lines.iter().filter(move |it| it.sign != sign).map(|it| &it.text);
    let is_note = lines.len() == 1 && lines[0].text.starts_with('(');
    let is_visible = without(Sign::Added).ne(without(Sign::Removed));
    assert!(old == new || is_note || is_visible, "{}", context());
}

#[test]
fn truncated_and_mutated_values_give_safe_and_visible_differences() {
    let mut seeds =
        ["configmap-before.pb", "deployment-before.pb", "service.pb", "custom-resource.bin"]
            .map(fixture)
            .to_vec();
    seeds.push(r#"{"a":[1,{"b":"é\n"}],"c":null}"#.into());
    seeds.push(format!("a\n\tb\n{}\nc", "wörd ".repeat(90)).into());
    let mut state = 1_u64;
    let mut random = |limit: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) as usize % limit
    };
    for seed in &seeds {
        for _ in 0..250 {
            let mut value = seed.clone();
            for _ in 0..=random(3) {
                let at = random(value.len());
                match random(4) {
                    0 => value[at] = random(256) as u8,
                    1 => value[at] ^= 1 << random(7),
                    2 => value[at] = b"\n \\\"\0"[random(5)],
                    _ => value.truncate(at + 1),
                }
            }
            check(seed, &value);
        }
    }
}

#[test]
fn deep_nesting_exhausts_neither_the_stack_nor_the_memory() {
    let nested = |depth, leaf| format!("{}{leaf}{}", "[".repeat(depth), "]".repeat(depth));
    let (old, new) = (custom_resource(&nested(50_000, 1)), custom_resource(&nested(50_000, 2)));
    assert_eq!(readable(old.as_bytes()).format, Format::Json);
    assert_eq!(readable(old.as_bytes()).text, old);
    check(old.as_bytes(), new.as_bytes());
    check(custom_resource(&nested(99, 1)).as_bytes(), custom_resource(&nested(99, 2)).as_bytes());

    let message = |leaf: &str| (0..5000).fold(leaf.into(), |inner: Vec<u8>, _| field(2, inner));
    check(&protobuf("v1", "Deep", &[message("a")]), &protobuf("v1", "Deep", &[message("b")]));
}

#[test]
fn a_long_name_is_not_repeated_for_each_field() {
    let spec = format!(r#"{{"{}":[{}0]}}"#, "k".repeat(100_000), "0,".repeat(1000));
    let lines = difference(custom_resource("{}").as_bytes(), custom_resource(&spec).as_bytes());
    assert_eq!(lines.len(), 1001);
    assert!(lines.iter().all(|line| line.text.len() < 500));
}
