//! Schemas that no type has: a peer that sends one may send any. Work on them ends soon, and needs neither much memory nor a deep stack.

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use crate::schema::shape::{Body, Name, Primitive, Shape, Type};
use crate::schema::{Schema, decode_as, fit, recast};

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

/// Types of which each holds the next one, and the last one something else.
fn chain(len: usize, last: &Shape, body: impl Fn(Shape) -> Body) -> Vec<Body> {
    let next = |at| match at {
        _ if at == len => last.clone(),
        _ => Shape::Type(at),
    };
    (1..=len).map(|at| body(next(at))).collect()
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
        (
            "a long ring of options",
            chain(4_000, &ROOT, |next| Body::Struct(option(next))),
        ),
        (
            "a long ring of newtypes",
            chain(4_000, &ROOT, |next| Body::Struct(newtype(next))),
        ),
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
        ("deep options", one((0..200).fold(UNIT, |it, _| option(it)))),
        ("2^14 maps", one((0..14).fold(ROOT, maps))),
    ]
}

/// May be made of nothing, and is large.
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

/// Reads the data as `T`, and looks beforehand whether that can be.
fn read<T: DeserializeOwned>(schema: &Schema, data: &[&[u8]]) {
    let fit = fit::<T>(schema);
    for data in data {
        let read = decode_as::<T>(data, schema);
        assert!(read.is_err() || fit.is_readable);
    }
    let mut told = fit.differences.iter().map(ToString::to_string);
    assert!(told.all(|text| text.len() < 100_000));
}

#[test]
fn work_on_any_schema_ends() {
    let tree = Schema::of::<Tree>();
    let data = [&[][..], &[1; 4_096], &[0xff; 64]];
    for (name, bodies) in hostile() {
        println!("{name}");
        let named = |body| Type {
            name: "T".repeat(50).into(),
            body,
        };
        let schema = Schema::new(ROOT, bodies.into_iter().map(named).collect());
        let schema = Schema::from_bytes(&schema.to_bytes().unwrap()).unwrap();
        read::<Vec<Large>>(&schema, &data);
        read::<Endless>(&schema, &data);
        read::<Deep>(&schema, &data);
        read::<Tree>(&schema, &data);
        read::<IgnoredAny>(&schema, &data);
        read::<serde_json::Value>(&schema, &data);
        for data in data {
            let _ = recast(data, &schema, &schema);
            let _ = recast(data, &schema, tree);
            let _ = recast(data, tree, &schema);
        }
    }
}
