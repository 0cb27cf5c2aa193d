//! Tests the start of a consumer: its first messages, its first producer and its criteria.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_core::streams::Criteria;
use smalti_sim::faults::LinkFaults;
use smalti_sim::{Simulation, sleep};

use crate::log::warnings;

const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);

/// Returns a simulation with two producers, at 2 ms and 150 ms from the host `consumer`.
fn with_two_producers(seed: u64) -> Simulation {
    let mut simulation = Simulation::new(seed).with_production_settings();
    for name in ["far", "near"] {
        simulation = simulation.service(name, |network| async move {
            let _producer = network.streams().produce::<u64>();
            std::future::pending().await
        });
    }
    simulation.script(|control| async move {
        control.links(LinkFaults::constant(2 * MILLISECOND));
        control.path("far", "consumer", LinkFaults::constant(150 * MILLISECOND));
    })
}

#[test]
fn a_settled_consumer_is_subscribed_to_all_producers() {
    let simulation = with_two_producers(1).host("consumer", |network| async move {
        sleep(3 * SECOND).await;
        let consumer = network.streams().consume::<u64>();
        consumer.when().subscribed().await?;
        assert_eq!(consumer.producers().len(), 1);
        consumer.when().settled().await?;
        assert_eq!(consumer.producers().len(), 2);
        Ok(())
    });
    simulation
        .run()
        .expect("the consumer waits for the far producer");
}

#[test]
fn a_choice_without_measurements_is_replaced_immediately() {
    for seed in 1..4 {
        let simulation = with_two_producers(seed).host("consumer", |network| async move {
            let builder = network.streams().consumer::<u64>();
            let consumer = builder.with_max_producers(1).prefer_near().build()?;
            sleep(4 * SECOND).await;
            let [producer] = consumer.producers()[..] else {
                panic!("{}", consumer.stats())
            };
            let rtt = network.discovery().catalog().rtt(&producer);
            assert!(rtt.is_some_and(|it| it < 50 * MILLISECOND), "{rtt:?}");
            Ok(())
        });
        simulation.run().expect("the near producer is used");
    }
}

#[test]
fn only_the_earlier_messages_of_a_younger_producer_are_reported_as_missed() {
    let simulation = Simulation::new(1).host("node", |network| async move {
        let streams = network.streams();
        let older = streams.consume::<u64>();
        let limited = streams.consumer::<u64>().with_max_producers(1).build()?;
        sleep(SECOND).await;
        let builder = streams.producer::<u64>();
        let producer = builder.online_when(|peers| peers.minimum_of(0)).build()?;
        (0..3).for_each(|number| producer.try_send(number).unwrap());
        sleep(SECOND).await;
        let younger = streams.consume::<u64>();
        sleep(SECOND).await;
        let missed = [older, limited, younger].map(|it| it.stats()[0].lagged);
        assert_eq!(missed, [3, 0, 0]);
        Ok(())
    });
    simulation.run().expect("the gap is reported");
}

#[test]
fn a_criterion_on_a_missing_field_causes_one_warning() {
    #[derive(Serialize, Deserialize)]
    struct Post {
        topic: u8,
    }

    let simulation = Simulation::new(1).host("node", |network| async move {
        let criteria = Criteria::field("topic").is(1) & Criteria::field("tpoic").is(1);
        let builder = network.streams().consumer::<Post>();
        let _consumer = builder.with_criteria(criteria).build()?;
        let producer = network.streams().produce();
        for _ in 0..2 {
            producer.send(Post { topic: 0 }).await?;
            sleep(3 * SECOND).await;
        }
        Ok(())
    });
    let log = warnings(|| drop(simulation.run().expect("nothing fails")));
    let lines = Vec::from_iter(log.lines().filter(|it| it.contains("criteria")));
    assert!(matches!(lines[..], [it] if it.contains("tpoic")), "{log}");
}
