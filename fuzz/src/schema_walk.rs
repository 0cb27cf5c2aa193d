//! Runs all schema walkers on two arbitrary schemas and arbitrary data, on a small stack.
//!
//! The input starts like that of [`schema_read`], whose checks also run. The second schema follows
//! the first, with its length in two bytes, and the data come last.

use bytes::BytesMut;
use smalti_base::schema::{
    Compatibility, Copier, Field, Schema, common, difference, lost, recast, to_json,
};
use smalti_base::text::escape;
use smalti_base::wire::Values;

use crate::script::Script;
use crate::{Seed, schema_read, small_stack};

/// Runs the target on one input.
///
/// # Panics
/// Panics if a walker violates one of its guarantees.
pub fn run(input: &[u8]) {
    small_stack::run(walk, input);
}

fn walk(input: &[u8]) {
    let mut script = Script::new(input);
    let choice = script.byte();
    let [first, second] = [(); 2].map(|()| {
        let len = script.short();
        script.take(len)
    });
    let data = script.rest();
    let Ok(one) = Schema::from_bytes(first) else {
        return;
    };
    let len = (first.len() as u16).to_le_bytes();
    schema_read::run(&[&[choice], &len[..], first, data].concat());
    walk_one(&one, data);
    if let Ok(other) = Schema::from_bytes(second) {
        walk_both(&one, &other, data);
        walk_both(&other, &one, data);
    }
}

fn walk_one(schema: &Schema, data: &[u8]) {
    let _ = (schema.stream_id(), format!("{schema:?}"));
    assert_printable(&Compatibility::none(schema).differences[0].path);
    assert_eq!(lost(schema, data, data), None);
    let (sent, back) = data.split_at(data.len() / 2);
    if let Some(difference) = lost(schema, sent, back) {
        assert_printable(&difference.path);
    }
    let json = to_json(data, Some(schema));
    assert!(!json.contains(char::is_control));
    // Skipping a value checks the syntax without the parser's depth limit.
    serde_json::from_str::<serde::de::IgnoredAny>(&json).expect("the output is valid JSON");
    let copy = |data: &[u8]| {
        let mut copy = BytesMut::new();
        let copied = Copier::new().copy(&mut Values::new(data), 0, schema, &mut copy);
        copied.ok().map(|()| copy)
    };
    // Copying the copy may fail. The limit on empty elements depends on the length of the input,
    // and a copy can be shorter than the original.
    if let Some(once) = copy(data)
        && let Some(twice) = copy(&once)
    {
        assert_eq!(once, twice);
    }
}

fn walk_both(one: &Schema, other: &Schema, data: &[u8]) {
    let found = difference(one, other, "value");
    for text in [found.path, found.remote, found.local] {
        assert_printable(&text);
    }
    let field = |byte: &u8| {
        let byte = u32::from(*byte);
        (byte >> 5, byte >> 3 & 3, byte & 7)
    };
    let filled: Vec<Field> = data.iter().map(field).collect();
    let shared = common(one, &filled, other);
    let _ = (shared.to_bytes(), recast(data, other, &shared));
}

fn assert_printable(text: &str) {
    assert_eq!(text, escape(text));
}

/// Returns deeply nested schemas, and the seeds of [`schema_read`]. Each of those seeds gets the
/// schema of the next seed as its second schema.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    fn split(input: &[u8]) -> (&[u8], &[u8]) {
        input.split_at(3 + Script::new(&input[1..]).short())
    }
    // A cycle of `len` structs, each of which is an option of the next.
    fn cycle(len: u8) -> Vec<u8> {
        let types = (1..=len).flat_map(|next| [1, b'T', 0, 2, 9, next % len]);
        let schema: Vec<u8> = [9, 0, len].into_iter().chain(types).collect();
        assert!(Schema::from_bytes(&schema).is_ok());
        [&(schema.len() as u16).to_le_bytes(), &schema[..]].concat()
    }

    let typed = schema_read::seeds();
    let pairs = typed.iter().zip(typed.iter().cycle().skip(1));
    let mut seeds: Vec<Seed> = pairs
        .map(|((name, input), (_, next))| {
            let (head, data) = split(input);
            (name.clone(), [head, &split(next).0[1..], data].concat())
        })
        .collect();
    let deep = [vec![1; 250], vec![0]].concat();
    let cycles = [vec![2], cycle(7), cycle(11), deep].concat();
    seeds.push(("cycles".to_owned(), cycles));
    seeds
}
