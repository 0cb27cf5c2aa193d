//! Only a ticket that was checked and refused causes `PermissionDenied`.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::future::join;
use smalti_core::admin::Operation;
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::internal::OperationRefused;
use smalti_core::tickets::{Holder, Ticket, TicketClass, TicketPredicate};
use smalti_core::{Error, ErrorKind};
use smalti_sim::faults::LinkFaults;
use smalti_sim::sleep;

use super::cluster::{OUTSIDER, run};
use super::{SECOND, durable, soon};

const STAFF: TicketClass = smalti_core::unique_id!("staff");

fn ticket() -> Ticket {
    Ticket::new(STAFF, vec![1])
}

fn for_staff() -> CollectionConfig {
    let accepts = |_: &[u8], _: &Holder<'_>| true;
    durable().require_ticket(TicketPredicate::new(STAFF, accepts))
}

#[test]
fn a_partition_during_the_check_of_an_operator_is_not_reported_as_a_missing_ticket() {
    let timeouts = Rc::new(Cell::new(0));
    for delay in (0..8).map(|step| SECOND / 20 * step) {
        let timeouts = timeouts.clone();
        run(1, async move |cluster| {
            let [member, operator] = ["a", OUTSIDER].map(|host| cluster.node(host));
            member.discovery().add_ticket(ticket())?;
            let builder = Map::<u8, u8>::builder(&member, "map").with_config(for_staff());
            let map = soon(builder.online_writer()).await?;
            operator.discovery().add_ticket(ticket())?;
            sleep(2 * SECOND).await;
            let control = cluster.control();
            control.path("a", OUTSIDER, LinkFaults::constant(SECOND / 20));
            control.path(OUTSIDER, "a", LinkFaults::constant(SECOND / 20));
            let partition = async {
                sleep(delay).await;
                control.partition("a", [OUTSIDER]);
                sleep(11 * SECOND).await;
                control.repair_all();
            };
            let credentials = for_staff().credentials("map", map.group_id());
            let admin = operator.admin();
            let verify = admin.verify_member(member.local().id(), credentials);
            if let (Err(error), ()) = join(soon(verify), partition).await {
                assert_ne!(error.kind(), ErrorKind::PermissionDenied, "{error}");
                let has_timed_out = error == Error::from(OperationRefused::TicketCheckTimedOut);
                timeouts.update(|count| count + u32::from(has_timed_out));
            }
            Ok(())
        });
    }
    assert!(timeouts.get() > 0, "no partition has interrupted a check");
}

#[test]
fn a_client_waits_while_the_only_member_has_no_ticket() {
    run(2, async |cluster| {
        let [member, client] = ["a", "b"].map(|host| cluster.node(host));
        member.discovery().add_ticket(ticket())?;
        client.discovery().add_ticket(ticket())?;
        let builder = |node| Map::<u8, u8>::builder(node, "map").with_config(for_staff());
        let _map = soon(builder(&member).online_writer()).await?;
        member.discovery().remove_tickets_of(STAFF);
        sleep(2 * SECOND).await;
        let renewal = async {
            sleep(12 * SECOND).await;
            member.discovery().add_ticket(ticket())
        };
        let (opened, renewed) = join(soon(builder(&client).client()), renewal).await;
        renewed?;
        opened?.insert(1, 1).await?;
        Ok(())
    });
}

#[test]
fn a_node_without_a_ticket_names_that_cause_if_an_operator_deletes_the_group() {
    run(1, async |cluster| {
        let [member, operator] = ["a", OUTSIDER].map(|host| cluster.node(host));
        member.discovery().add_ticket(ticket())?;
        operator.discovery().add_ticket(ticket())?;
        let builder = Map::<u8, u8>::builder(&member, "map").with_config(for_staff());
        let map = soon(builder.online_writer()).await?;
        member.discovery().remove_tickets_of(STAFF);
        sleep(2 * SECOND).await;
        // Like the CLI, this operator has no validator for the node's tickets.
        let credentials = durable().credentials("map", map.group_id());
        let admin = operator.admin();
        let delete = admin.operate(member.local().id(), credentials, Operation::Delete);
        let refused = Error::from(OperationRefused::NodeLacksTicket);
        assert_eq!(soon(delete).await, Err(refused));
        Ok(())
    });
}
