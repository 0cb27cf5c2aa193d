//! Tests the send window and the message priorities against a scripted peer.

use bytes::Bytes;
use smalti_base::wire::CloseCode;

use super::super::window::WINDOW_MIN;
use super::super::*;
use super::hostile::{BondFixture, PEER, message, offer};
use crate::bonds::testing::{SECOND, group};
use crate::messages::Priority;

#[test]
fn bulk_data_waits_for_acknowledgements_and_control_messages_do_not() {
    let mut case = BondFixture::bonded();
    case.sent_items();
    let send = |payload: Bytes, priority| Input::Send {
        group: group(1),
        peer: PEER,
        payload,
        priority,
    };
    let fragment_bytes = |case: &mut BondFixture| -> u64 {
        let lengths = case.sent_items().into_iter().map(|item| match item {
            Item::Fragment(_, fragment) => fragment.bytes.len() as u64,
            _ => 0,
        });
        lengths.sum()
    };
    case.input(send(vec![0; 1 << 20].into(), Priority::Normal));
    assert_eq!(fragment_bytes(&mut case), WINDOW_MIN);
    case.input(send("payload".into(), Priority::Control));
    assert!(case.sent_items().contains(&message(1)));
    case.receive(&[offer(2, 2)]);
    let recent = WINDOW_MIN;
    let received = Offsets {
        control: 0,
        bulk: recent,
    };
    case.receive(&[Item::Ack(Ack { received, recent })]);
    assert_eq!(fragment_bytes(&mut case), recent + (16 << 10));
    // Only a group without a backlog may send a short message beyond the window.
    for number in [1, 2] {
        case.input(Input::Send {
            group: group(number),
            peer: PEER,
            payload: "payload".into(),
            priority: Priority::Normal,
        });
        assert_eq!(case.sent_items().contains(&message(number)), number == 2);
    }
    // The peer keeps sending and its transport accepts all frames, but it acknowledges nothing.
    for number in 0..12 {
        case.advance(SECOND / 2);
        case.receive(&[Item::Ping(number)]);
        assert_eq!(fragment_bytes(&mut case), 0);
    }
    assert_eq!(case.closed(), Some((LinkId(1), CloseCode::TIMED_OUT, true)));
}
