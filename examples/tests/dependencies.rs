//! Tests how Smalti combines with an application's other dependencies.

use std::time::Duration;

use smalti::prelude::*;
use smalti_sim::{Simulation, sleep};
use tower::{ServiceBuilder, ServiceExt};

function!(Double = fn(u32) -> u32, "double");

/// Stands in for the crates and std types that applications import together with `smalti::*`.
mod others {
    pub(crate) mod metrics {
        pub(crate) const NAME: &str = "orders";
    }

    pub(crate) mod time {
        pub(crate) const YEAR: u32 = 2_000;
    }

    pub(crate) use std::sync::Weak;
}

#[test]
fn glob_import_does_not_conflict_with_common_names() {
    use others::*;
    use smalti::*;

    let tag: Tag = format!("{}-{}", metrics::NAME, time::YEAR).into();
    assert_eq!(tag, Tag::from("orders-2000"));
    let dangling: Weak<Vec<u8>> = Weak::new();
    assert!(dangling.upgrade().is_none());
}

#[test]
fn caller_is_a_tower_service_and_its_calls_appear_in_the_metrics() {
    Simulation::new(0)
        .service("handler", |network| async move {
            let _handler = Double::handler(&network).serve(async |number, _| Ok(2 * number))?;
            std::future::pending().await
        })
        .host("caller", |network| async move {
            let caller = Double::caller(&network).build();
            let service = ServiceBuilder::new().map_request(|number: u32| number + 1);
            assert_eq!(service.service(caller.clone()).oneshot(20).await?, 42);
            let text = network.metrics().encode();
            assert!(text.contains(r#"function="double""#), "{text}");
            assert!(text.ends_with("# EOF\n"));
            Ok(())
        })
        .run()
        .unwrap();
}

#[test]
fn interval_skips_missed_ticks_without_drifting() {
    Simulation::new(0)
        .host("node", |network| async move {
            let mut interval = network.clock().interval(Duration::from_secs(2));
            let start = interval.tick().await;
            assert_eq!(interval.tick().await - start, Duration::from_secs(2));
            sleep(Duration::from_secs(7)).await;
            assert_eq!(interval.tick().await - start, Duration::from_secs(4));
            assert_eq!(interval.tick().await - start, Duration::from_secs(10));
            Ok(())
        })
        .run()
        .unwrap();
}
