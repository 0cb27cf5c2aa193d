//! Examples of Smalti. They are programs in `src/bin` and beside this folder; what is here makes the code in the README and in the book compile and run.

/// The pages whose code is tested.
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
    GettingStarted "docs/src/getting-started.md"
    Access "docs/src/access.md"
    Calls "docs/src/calls.md"
    Configuration "docs/src/configuration.md"
    Errors "docs/src/errors.md"
    History "docs/src/history.md"
    Jobs "docs/src/jobs.md"
    JobsWorkers "docs/src/jobs-workers.md"
    JobsTest "docs/src/jobs-test.md"
    Guides "docs/src/guides.md"
    Deployment "docs/src/deployment.md"
    Mosaik "docs/src/mosaik.md"
    Reach "docs/src/reach.md"
    SimulatedDeployments "docs/src/simulated-deployments.md"
    Tutorial "docs/src/tutorial.md"
    Waiting "docs/src/waiting.md"
}
