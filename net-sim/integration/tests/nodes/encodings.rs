//! Tests how streams, calls and criteria handle encodings and their errors.

use std::fmt::Display;

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_core::functions::{CallError, CallRefusal, Never};
use smalti_core::streams::{Criteria, Json, Raw, Value};
use smalti_sim::Simulation;
use ulid::Ulid;
use uuid::Uuid;

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Note {
    Valid,
    Ambiguous(Option<()>),
    #[serde(skip_deserializing)]
    Unreadable,
}

/// The notes that cannot be sent, each with a part of the reason.
const INVALID: [(Note, &str); 2] = [
    (Note::Ambiguous(Some(())), "None"),
    (Note::Unreadable, "unknown variant `Unreadable`"),
];

#[track_caller]
fn assert_explains(error: &impl Display, reason: &str) {
    let text = error.to_string();
    assert!(text.contains("`Note`") && text.contains(reason), "{text}");
}

#[test]
fn an_invalid_message_is_rejected_without_effect() {
    for is_filtered in [false, true] {
        let simulation = Simulation::new(1).host("node", move |network| async move {
            let mut consumer = network.streams().consumer::<Note>();
            if is_filtered {
                consumer = consumer.with_criteria(Criteria::field("").exists());
            }
            let mut consumer = consumer.build()?;
            let producer = network.streams().produce::<Note>();
            // A simulation checks more than the first eight messages, also in a release build.
            for sequence in 0..10 {
                for (note, reason) in INVALID {
                    assert_explains(&producer.send(note).await.unwrap_err(), reason);
                    assert_explains(&producer.send_many([note]).await.unwrap_err(), reason);
                    assert_explains(&producer.try_send(note).unwrap_err(), reason);
                }
                producer.send(Note::Valid).await?;
                let (note, meta) = consumer.recv_with_meta().await.unwrap();
                assert_eq!((note, meta.sequence), (Note::Valid, sequence));
            }
            Ok(())
        });
        simulation.run().unwrap();
    }
}

#[test]
fn an_invalid_request_is_not_sent() {
    let simulation = Simulation::new(1).host("node", |network| async move {
        let builder = || network.functions().caller::<Note, (), Never>("store");
        for (note, reason) in INVALID {
            let error = builder().build().call(note).await.unwrap_err();
            assert_explains(&error, reason);
            assert!(!error.may_have_applied());
        }
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn an_invalid_reply_or_error_is_explained_to_the_caller() {
    let simulation = Simulation::new(1).host("node", |network| async move {
        let functions = network.functions();
        let handler = functions.handler::<(usize, bool), Note, Note>("load");
        let _handler = handler.serve(|(index, is_ok), _| async move {
            let (note, _) = INVALID[index];
            if is_ok { Ok(note) } else { Err(note) }
        })?;
        let caller = functions.caller::<_, Note, Note>("load").build();
        for (index, (_, reason)) in INVALID.into_iter().enumerate() {
            for is_ok in [true, false] {
                let error = caller.call((index, is_ok)).await.unwrap_err();
                assert!(matches!(error, CallError::UnencodableReply(_)), "{error}");
                assert_explains(&error, reason);
                assert!(error.may_have_applied());
            }
        }
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn a_handler_refuses_other_encodings_and_undecodable_requests() {
    let simulation = Simulation::new(1).host("node", |network| async move {
        let functions = network.functions();
        let handler = functions.handler::<u8, u8, Never>("echo");
        let _handler = handler.serve(|number, _| async move { Ok(number) })?;

        // These bytes would decode as a number.
        let raw = functions.caller::<Raw, u8, Never>("echo").build();
        let error = raw.call(Raw::from("1")).await.unwrap_err();
        assert_eq!(error, CallError::Rejected(CallRefusal::IncompatibleSchema));

        let wider = functions.caller::<u64, u64, String>("echo").build();
        assert_eq!(wider.call(7).await?, 7);
        let result = wider.call(300).await;
        let Err(CallError::Rejected(CallRefusal::Undecodable(reason))) = result else {
            panic!("{result:?}");
        };
        assert!(reason.contains("`u8`"), "{reason}");
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn raw_bytes_are_never_shown_as_the_value_that_they_resemble() {
    let simulation = Simulation::new(1).host("node", |network| async move {
        let producer = network.streams().produce::<Raw>();
        let consumer = network.streams().consumer::<Json>();
        let mut consumer = consumer.with_stream_id(producer.stream_id()).build()?;
        producer.send(Raw::from("1")).await?;
        let json = consumer.recv().await.unwrap();
        assert_eq!(json.to_string(), r#"{"base64":"MQ=="}"#);
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn criteria_see_fields_as_they_appear_in_json() {
    #[derive(Serialize)]
    struct Ids {
        peer: PeerId,
        uuid: Uuid,
        ulid: Ulid,
    }
    #[derive(Serialize)]
    #[serde(tag = "type")]
    enum Event {
        Paid {
            #[serde(flatten)]
            ids: Ids,
            note: Note,
        },
    }
    let ids = |seed: u8| Ids {
        peer: PeerId::from_bytes([seed; 32]),
        uuid: Uuid::from_bytes([seed; 16]),
        ulid: Ulid::from_bytes([seed; 16]),
    };
    let event = |seed| Event::Paid {
        ids: ids(seed),
        note: Note::Valid,
    };
    let Ids { peer, uuid, ulid } = ids(1);
    for (field, operand, text) in [
        ("peer", Value::of(&peer), peer.to_string()),
        ("uuid", Value::of(&uuid), uuid.to_string()),
        ("ulid", Value::of(&ulid), ulid.to_string()),
    ] {
        assert_eq!(operand, Ok(text.into()));
        let criteria = Criteria::field(field).is(operand.unwrap())
            & Criteria::field("type").is("Paid")
            & Criteria::field("note").is(Value::of(&Note::Valid).unwrap());
        assert!(criteria.selects(&event(1)), "{field}");
        assert!(!criteria.selects(&event(2)), "{field}");
    }
    assert_eq!(Value::of(&-3_i8), Ok((-3).into()));
    assert_eq!(Value::of(&1.5), Ok(1.5.into()));
    assert!(Value::of(&ids(1)).is_err());
    assert!(Value::of(&vec![1, 2]).is_err());
}
