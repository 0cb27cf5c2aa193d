//! Tests a stream that contains a message that cannot be decoded.

#![expect(
    clippy::disallowed_methods,
    reason = "applications use tokio's clock, as in production"
)]

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::SinkExt;
use smalti_base::id::Digest;
use smalti_core::streams::ConsumerEvent;
use smalti_messaging::datum::{Datum, DecodeError, EncodeError};
use smalti_sim::Simulation;

/// The number that cannot be decoded.
const BAD: u64 = 5;
const LAST: u64 = 199;

/// A number that is encoded with enough padding for the stream to span several segments. Only a
/// strict decoder rejects [`BAD`].
struct Number<const IS_STRICT: bool>(u64);

impl<const IS_STRICT: bool> Datum for Number<IS_STRICT> {
    fn schema() -> Digest {
        Digest::of("number", &[])
    }

    fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
        out.put_u64_le(self.0);
        out.put_bytes(0, 16_384);
        Ok(())
    }

    fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        match bytes.get_u64_le() {
            BAD if IS_STRICT => Err(DecodeError::custom("a bad number")),
            number => Ok(Self(number)),
        }
    }
}

#[test]
fn undecodable_message_is_skipped_and_reported() {
    Simulation::new(1)
        .service("producer", |network| async move {
            let mut producer = network
                .streams()
                .producer::<Number<false>>()
                .with_stream_id("numbers")
                .build()
                .map_err(|error| error.to_string())?;
            for number in 0..=LAST {
                producer.feed(Number(number)).await?;
            }
            std::future::pending().await
        })
        .host("consumer", |network| async move {
            let mut consumer = network
                .streams()
                .consumer::<Number<true>>()
                .with_stream_id("numbers")
                .build()?;
            let mut events = consumer.events();
            let mut received = Vec::new();
            while received.last() != Some(&LAST) {
                let (Number(number), meta) = consumer
                    .recv_with_meta()
                    .await
                    .ok_or("the stream has ended")?;
                assert_eq!(meta.sequence, number);
                received.push(number);
            }
            let expected: Vec<u64> = (0..=LAST).filter(|number| *number != BAD).collect();
            assert_eq!(received, expected);
            let mut reported = 0;
            while let Ok(Some(Ok(event))) =
                tokio::time::timeout(Duration::ZERO, events.recv()).await
            {
                if let ConsumerEvent::Lagged { messages, .. } = event {
                    reported += messages;
                }
            }
            assert_eq!(reported, 1);
            Ok(())
        })
        .run()
        .expect("all other messages should arrive, and the gap should be reported");
}
