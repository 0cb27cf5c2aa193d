//! Compiles and runs the Rust blocks of the README and the book as doctests.
//!
//! The example applications are in `src/bin` and in the other directories of `examples`.

#[cfg(doctest)]
macro_rules! pages {
    ($($name:ident $path:literal)*) => {$(
        #[doc = include_str!(concat!("../../", $path))]
        struct $name;
    )*};
}

#[cfg(doctest)]
pages! {
    Readme "README.md"
    Access "docs/src/access.md"
    Calls "docs/src/calls.md"
    Clients "docs/src/clients.md"
    Collections "docs/src/collections.md"
    DynamicGroups "docs/src/dynamic-groups.md"
    Configuration "docs/src/configuration.md"
    ConsumerGroups "docs/src/consumer-groups.md"
    Deployment "docs/src/deployment.md"
    Discovery "docs/src/discovery.md"
    Errors "docs/src/errors.md"
    Etcd "docs/src/etcd.md"
    Files "docs/src/files.md"
    GettingStarted "docs/src/getting-started.md"
    History "docs/src/history.md"
    Jobs "docs/src/jobs.md"
    Leases "docs/src/leases.md"
    Logs "docs/src/logs.md"
    Monitoring "docs/src/monitoring.md"
    Mosaik "docs/src/mosaik.md"
    Nats "docs/src/nats.md"
    Pipelines "docs/src/pipelines.md"
    Reach "docs/src/reach.md"
    SimulatedCrates "docs/src/simulated-crates.md"
    SimulatedServices "docs/src/simulated-services.md"
    Simulation "docs/src/simulation.md"
    Sizing "docs/src/sizing.md"
    StateMachines "docs/src/state-machines.md"
    Streams "docs/src/streams.md"
    Tutorial "docs/src/tutorial.md"
    Types "docs/src/types.md"
    UnitTests "docs/src/unit-tests.md"
    Upgrades "docs/src/upgrades.md"
}
