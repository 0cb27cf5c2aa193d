//! A node receives its own messages and calls its own functions.

use std::time::Duration;

use futures_util::future::try_join;
use smalti_core::functions::{CallError, Never};
use smalti_core::streams::Raw;
use smalti_sim::{AppResult, Simulation, timeout};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn single_node_delivers_locally_unless_excluded() {
    let simulation = Simulation::new(0).host("alone", async |network| {
        let mut remote_only = network
            .streams()
            .consumer::<String>()
            .exclude_local()
            .build()?;
        let mut consumer = network.streams().consume::<String>();
        network
            .streams()
            .produce::<String>()
            .send("hello".to_owned())
            .await?;
        assert_eq!(consumer.recv().await.as_deref(), Some("hello"));
        assert_eq!(timeout(SECOND, remote_only.recv()).await, None);

        let handler = network.functions().handler::<Raw, Raw, Never>("echo");
        let _handler = handler.serve(async |bytes, _| Ok(bytes))?;
        let caller = || {
            network
                .functions()
                .caller::<Raw, Raw, Never>("echo")
                .with_timeout(SECOND)
        };
        // The request and the reply exceed the window of a stream.
        let large = Raw::from(vec![7; 3 << 20]);
        assert!(caller().build().call(large.clone()).await? == large);
        let excluded = caller().exclude_local().build().call(large).await;
        assert!(matches!(excluded, Err(CallError::Unavailable)));
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn identical_replicas_receive_all_messages() {
    async fn replica(network: smalti_core::Network) -> AppResult {
        let mut consumer = network.streams().consume::<u32>();
        let producer = network.streams().produce::<u32>();
        producer.when().subscribed().minimum_of(3).await?;
        let send = async {
            for number in 0..100 {
                producer.send(number).await?;
            }
            AppResult::Ok(())
        };
        let receive = async {
            for _ in 0..300 {
                consumer.recv().await.ok_or("the consumer has ended")?;
            }
            Ok(())
        };
        try_join(send, receive).await?;
        smalti_sim::sleep(SECOND).await;
        Ok(())
    }
    let simulation = Simulation::new(0).host("a", replica).host("b", replica);
    simulation.host("c", replica).run().unwrap();
}
