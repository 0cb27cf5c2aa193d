//! The transport suite over QUIC on loopback with both kinds of tokio runtime, and in the
//! simulator.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use smalti::backend::QuicRuntime;
use smalti_sim_tests::transport_suite::{Case, TransportEnv};

fn world() -> TransportEnv {
    TransportEnv {
        runtime: Arc::new(|| Arc::new(QuicRuntime::new())),
        listen: vec![SocketAddr::from((Ipv4Addr::LOCALHOST, 0))],
        // The port of the obsolete discard service, on which nothing listens.
        dead_address: SocketAddr::from((Ipv4Addr::LOCALHOST, 9)),
        rtt_min: Duration::from_nanos(1),
    }
}

fn run(mut builder: tokio::runtime::Builder, case: Case) {
    let runtime = builder.enable_all().build().expect("tokio starts");
    runtime.block_on(case(world()));
}

mod current_thread {
    fn run(case: super::Case) {
        super::run(tokio::runtime::Builder::new_current_thread(), case);
    }

    smalti_sim_tests::transport_suite!(run);
}

mod multi_thread {
    fn run(case: super::Case) {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(2);
        super::run(builder, case);
    }

    smalti_sim_tests::transport_suite!(run);
}

mod simulated {
    use std::net::Ipv4Addr;
    use std::sync::Arc;
    use std::time::Duration;

    use smalti_base::{Mutant, MutantTest, assert_noticed};
    use smalti_sim::Simulation;
    use smalti_sim_tests::transport_suite::{Case, TransportEnv, limits};

    fn run(case: Case) {
        let simulation = Simulation::new(1).host_on_runtime("host", move |runtime| async move {
            case(TransportEnv {
                runtime: Arc::new(move || runtime.clone()),
                listen: vec![(Ipv4Addr::UNSPECIFIED, 0).into()],
                // The packets within a simulated host have no delay.
                rtt_min: Duration::ZERO,
                ..super::world()
            })
            .await;
            Ok(())
        });
        if let Err(error) = simulation.run() {
            panic!("{error}");
        }
    }

    smalti_sim_tests::transport_suite!(run);

    #[test]
    fn the_suite_detects_a_wrong_count_of_streams() {
        let noticed_by: [MutantTest<()>; 3] = [
            (
                Mutant::WithheldCreditIgnored,
                |()| run(|it| Box::pin(limits::long_streams_open_after_short_ones(it))),
                "timed out waiting for the long streams",
            ),
            (
                Mutant::WithheldCreditIgnored,
                |()| run(|it| Box::pin(limits::ended_streams_are_replaced_at_the_maximum(it))),
                "timed out waiting for the streams",
            ),
            (
                Mutant::BlockedOpenerIgnored,
                |()| {
                    run(|it| {
                        Box::pin(
                            limits::streams_open_while_only_their_opener_holds_earlier_ones(it),
                        )
                    });
                },
                "timed out waiting for the held streams",
            ),
        ];
        assert_noticed(&noticed_by, |mutant| Mutant::enable_on_thread(Some(mutant)));
    }
}
