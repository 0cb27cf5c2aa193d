//! Runs the fuzz targets without a fuzzer, and checks their corpus.

mod bodies;
mod corpus;
mod mutants;
mod reports;
