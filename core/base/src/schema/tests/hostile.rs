//! Tests with malicious schemas, which a peer can send. Processing them must terminate quickly,
//! with bounded memory and stack usage.

use bytes::BytesMut;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use crate::schema::shape::{Body, Name, Primitive, Shape, Type};
use crate::schema::{
    Compatibility, Copier, Schema, common, decode_as, difference, fit, lost, recast,
};
use crate::text;
use crate::wire::{self, DecodeError, Values};

/// The stack size for operations on schemas without values. A Tokio worker thread has 2 MiB.
const SCHEMA_STACK_LEN: usize = 256 << 10;
/// The stack for values of the maximum depth, in a build without optimisation.
const VALUE_STACK_LEN: usize = 768 << 10;

const UNIT: Shape = Shape::Primitive(Primitive::Unit);
/// The first type, which is the root.
const ROOT: Shape = Shape::Type(0);

fn option(of: Shape) -> Shape {
    Shape::Option(Box::new(of))
}

fn sequence(of: Shape) -> Shape {
    Shape::Sequence(Box::new(of))
}

fn newtype(of: Shape) -> Shape {
    Shape::Newtype(Box::new(of))
}

fn numbered(shapes: Vec<Shape>) -> impl Iterator<Item = (Name, Shape)> {
    let shapes = shapes.into_iter().enumerate();
    shapes.map(|(at, shape)| (at.to_string().into(), shape))
}

fn fields(shapes: Vec<Shape>) -> Shape {
    let (names, shapes) = numbered(shapes).unzip();
    Shape::Fields(names, shapes)
}

fn variants(shapes: Vec<Shape>) -> Body {
    Body::Enum(numbered(shapes).collect())
}

/// Returns a chain of types, each of which contains the next. The last type contains `last`.
fn chain(len: usize, last: &Shape, body: impl Fn(Shape) -> Body) -> Vec<Body> {
    let next = |at| match at {
        _ if at == len => last.clone(),
        _ => Shape::Type(at),
    };
    (1..=len).map(|at| body(next(at))).collect()
}

/// Returns a cycle of types. The root is an enum with a variant for each of them, so that every
/// type is close to the root and the schema passes the depth limit.
fn ring(len: usize, link: impl Fn(Shape) -> Shape) -> Vec<Body> {
    let all = (1..=len).map(|at| newtype(Shape::Type(at))).collect();
    let links = (1..=len).map(|at| Body::Struct(link(Shape::Type(at % len + 1))));
    [variants(all)].into_iter().chain(links).collect()
}

fn named(name: &str, bodies: Vec<Body>) -> Schema {
    let named = |body| Type {
        name: name.to_owned().into(),
        body,
    };
    Schema::new(ROOT, bodies.into_iter().map(named).collect())
}

/// Parses the encoding of a schema, which `to_bytes` might refuse to produce.
fn parse(schema: &Schema) -> Result<Schema, DecodeError> {
    Schema::from_bytes(&wire::encode(&(&schema.root, &schema.types)).unwrap())
}

fn on_stack(len: usize, run: impl FnOnce() + Send + 'static) {
    let thread = std::thread::Builder::new().stack_size(len);
    thread.spawn(run).unwrap().join().unwrap();
}

fn hostile() -> Vec<(&'static str, Vec<Body>)> {
    let one = |shape| vec![Body::Struct(shape)];
    let both = |shape: Shape| vec![shape.clone(), shape];
    let maps = |inner: Shape, _| Shape::Map(Box::new(inner.clone()), Box::new(inner));
    let endless = Shape::Array(usize::MAX, Box::new(UNIT));
    let many = vec![UNIT; 30_000];
    vec![
        ("an endless array", one(endless.clone())),
        ("endless arrays", one(sequence(endless))),
        (
            "none of what is unknown",
            one(Shape::Array(0, Box::new(Shape::Unknown))),
        ),
        ("nothing but itself", one(ROOT)),
        ("an array of itself", one(Shape::Array(9, Box::new(ROOT)))),
        ("a newtype of itself", one(newtype(ROOT))),
        ("an option of itself", one(option(ROOT))),
        ("sequences of itself", one(fields(both(sequence(ROOT))))),
        ("no variants", vec![Body::Enum(vec![])]),
        (
            "2^60 fields without bytes",
            chain(60, &UNIT, |next| Body::Struct(fields(both(next)))),
        ),
        (
            "2^60 options",
            chain(60, &UNIT, |next| Body::Struct(fields(both(option(next))))),
        ),
        (
            "2^60 variants",
            chain(60, &UNIT, |next| variants(vec![fields(both(next)), UNIT])),
        ),
        ("a long ring of options", ring(4_000, option)),
        ("a long ring of newtypes", ring(4_000, newtype)),
        (
            "many enums",
            vec![
                Body::Struct(fields(vec![Shape::Type(1); 20_000])),
                variants(vec![UNIT; 100]),
            ],
        ),
        (
            "many variants",
            vec![
                Body::Struct(sequence(Shape::Type(1))),
                variants(many.clone()),
            ],
        ),
        ("many fields", one(sequence(fields(many)))),
        (
            "many options",
            one(sequence(fields(vec![option(UNIT); 30_000]))),
        ),
        ("deep options", one((0..31).fold(UNIT, |it, _| option(it)))),
        ("a map of itself", one(maps(ROOT, 0))),
        (
            "a variant of itself",
            vec![variants(vec![UNIT, fields(vec![ROOT])])],
        ),
        ("a long ring of sequences", ring(4_000, sequence)),
        (
            "a long ring of fields",
            ring(4_000, |next| fields(vec![option(next)])),
        ),
        (
            "a long ring of deep types",
            ring(1_000, |next| (0..31).fold(next, |it, _| option(it))),
        ),
        ("2^14 maps", one((0..14).fold(ROOT, maps))),
    ]
}

/// A large type that can be decoded from zero bytes.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Large {
    a: Option<[u128; 16]>,
    b: Option<[u128; 16]>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Endless(Box<Endless>);

#[derive(Debug, Serialize, Deserialize)]
struct Deep(Option<Box<Deep>>);

#[derive(Debug, Serialize, Deserialize)]
enum Tree {
    Leaf,
    Named { a: Box<Tree>, b: Box<Tree> },
    Several(Vec<Tree>),
}

/// Checks the compatibility of `T` with `schema`, and then decodes each input as `T`.
fn read<T: DeserializeOwned>(schema: &Schema, data: &[&[u8]]) {
    let fit = fit::<T>(schema);
    for data in data {
        let read = decode_as::<T>(data, schema);
        assert!(read.is_err() || fit.is_readable);
    }
    let mut messages = fit.differences.iter().map(ToString::to_string);
    assert!(messages.all(|text| text.len() < 4 * text::LEN_MAX));
}

#[test]
fn processing_any_schema_terminates() {
    on_stack(VALUE_STACK_LEN, || {
        let tree = Schema::of::<Tree>();
        let data = [&[][..], &[1; 4_096], &[0xff; 64]];
        for (name, bodies) in hostile() {
            println!("{name}");
            let schema = parse(&named(&"T".repeat(20), bodies)).unwrap();
            read::<Vec<Large>>(&schema, &data);
            read::<Endless>(&schema, &data);
            read::<Deep>(&schema, &data);
            read::<Tree>(&schema, &data);
            read::<IgnoredAny>(&schema, &data);
            read::<serde_json::Value>(&schema, &data);
            for (from, to) in [(&schema, &schema), (&schema, tree), (tree, &schema)] {
                data.iter().for_each(|data| drop(recast(data, from, to)));
                difference(from, to, "value");
            }
            common(&schema, &[], tree);
            for data in data {
                lost(&schema, data, data);
                let _ =
                    Copier::new().copy(&mut Values::new(data), 0, &schema, &mut BytesMut::new());
            }
        }
    });
}

#[test]
fn the_depth_is_bounded_when_a_schema_is_parsed() {
    on_stack(SCHEMA_STACK_LEN, || {
        let nested = |levels, inner| (1..levels).fold(inner, |it, _| fields(vec![it]));
        let in_variant = |levels| vec![variants(vec![nested(levels, UNIT)])];
        let chained = |len| chain(len, &UNIT, |next| Body::Struct(option(next)));
        for (bodies, is_accepted) in [
            (in_variant(32), true),
            (in_variant(33), false),
            (in_variant(80), false),
            (chained(127), true),
            (chained(128), false),
            (
                chain(100, &UNIT, |next| Body::Struct(nested(30, next))),
                false,
            ),
        ] {
            let schema = named("T", bodies);
            assert_eq!(schema.to_bytes().is_some(), is_accepted);
            let expected = is_accepted.then(|| schema.clone());
            assert_eq!(parse(&schema), expected.ok_or(DecodeError::Unbounded));
        }
    });
}

#[test]
fn cycles_of_different_lengths_are_compared_on_a_small_stack() {
    on_stack(SCHEMA_STACK_LEN, || {
        let [one, other] = [101, 103].map(|len| {
            let bodies = chain(len, &ROOT, |next| Body::Struct(option(next)));
            parse(&named("T", bodies)).unwrap()
        });
        assert_eq!(common(&one, &[], &other).digest(), one.digest());
        assert_eq!(difference(&one, &other, "value").local, "another type");
    });
}

#[test]
fn the_common_schema_does_not_multiply_the_sizes_of_both_schemas() {
    let with_fields = |shape: Shape| Body::Struct(fields(vec![shape; 500]));
    let large = Body::Struct(fields(vec![UNIT; 10_000]));
    let schema = named("T", vec![with_fields(Shape::Type(1)), large]);
    let shared = common(&schema, &[], &named("T", vec![with_fields(UNIT)]));
    assert!(shared.types.len() < 10, "{}", shared.types.len());
    assert_eq!(shared.digest(), schema.digest());
}

#[test]
fn deepest_decodable_value_is_also_decodable_by_name() {
    on_stack(VALUE_STACK_LEN, || {
        let schema = Schema::of::<Tree>();
        // `Tree::Named` is nested in its first field, and every other field is a leaf.
        let value = |depth: usize| [vec![1; depth], vec![0; depth + 1]].concat();
        let is_read = |depth: &usize| wire::decode_bounded::<Tree>(&value(*depth)).is_ok();
        let depth = (100..300).rfind(is_read).unwrap();
        let (deepest, too_deep) = (value(depth), value(depth + 2));
        decode_as::<Tree>(&deepest, schema).unwrap();
        decode_as::<IgnoredAny>(&deepest, schema).unwrap();
        assert_eq!(recast(&deepest, schema, schema).unwrap(), deepest);
        assert!(lost(schema, &deepest, &value(depth - 1)).is_some());
        assert!(decode_as::<Tree>(&too_deep, schema).is_err());
        assert!(recast(&too_deep, schema, schema).is_err());
    });
}

#[test]
fn names_in_errors_are_escaped() {
    let schema = named("a\nb", vec![Body::Struct(UNIT)]);
    let received = wire::encode(&("a\nb", "a\nb", "a\nb")).unwrap();
    for text in [
        fit::<Tree>(&schema).differences[0].to_string(),
        Compatibility::none(&schema).differences[0].to_string(),
        decode_as::<Tree>(&[], &schema).unwrap_err().to_string(),
        difference(&schema, &schema, "value").to_string(),
        difference(&schema, Schema::of::<Tree>(), "value").to_string(),
        wire::decode::<crate::schema::Difference>(&received)
            .unwrap()
            .to_string(),
    ] {
        assert!(text.contains(r"a\nb") && !text.contains('\n'), "{text:?}");
    }
}
