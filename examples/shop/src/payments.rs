//! A ledger of payments in a replicated state machine.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use smalti::groups::{ApplyContext, CommandError, Serialized, StateMachine, Storage};
use smalti::{Consistency, Group, GroupKey, Network, UniqueId, unique_id};

use crate::{Bug, RETRY_DELAY, unavailable};

struct Ledger {
    /// The paid orders by receipt number.
    orders: BTreeMap<u64, u64>,
    last_receipt: u64,
    bug: Option<Bug>,
}

impl StateMachine for Ledger {
    type Command = u64;
    type Output = ();
    type Query = ();
    type QueryResult = Vec<u64>;
    type Snapshot = Serialized<(BTreeMap<u64, u64>, Option<u64>)>;

    fn signature(&self) -> UniqueId {
        unique_id!("ledger")
    }

    fn apply(&mut self, order: u64, _: ApplyContext) {
        self.last_receipt += 1;
        self.orders.insert(self.last_receipt, order);
    }

    fn query(&self, (): ()) -> Vec<u64> {
        self.orders.values().copied().collect()
    }

    fn snapshot(&self) -> Self::Snapshot {
        let is_complete = self.bug != Some(Bug::IncompleteSnapshot);
        let last_receipt = is_complete.then_some(self.last_receipt);
        Serialized((self.orders.clone(), last_receipt))
    }

    fn restore(&mut self, Serialized((orders, last_receipt)): Self::Snapshot) {
        self.orders = orders;
        self.last_receipt = last_receipt.unwrap_or_default();
    }
}

type Payments = State<(Group<Ledger>, Option<Bug>)>;

pub(crate) async fn start(network: &Network, bug: Option<Bug>) -> Result<Router, smalti::Error> {
    let ledger = Ledger {
        orders: BTreeMap::new(),
        last_receipt: 0,
        bug,
    };
    let group = network.groups().with_key(GroupKey::named("payments"));
    let group = group.with_state_machine(ledger);
    let group = group.with_storage(Storage::Durable).join().await?;
    let router = Router::new()
        .route("/payments", get(list))
        .route("/payments/{order}", post(pay));
    Ok(router.with_state((group, bug)))
}

async fn pay(State((ledger, bug)): Payments, Path(order): Path<u64>) -> StatusCode {
    for _ in 0..3 {
        match ledger.execute(order).await {
            Ok(_) => return StatusCode::OK,
            Err(CommandError::Busy(_)) if bug == Some(Bug::BusyAsSuccess) => {
                return StatusCode::ACCEPTED;
            }
            Err(error) if !error.may_have_applied() || bug == Some(Bug::RetryAfterUnknown) => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(_) => break,
        }
    }
    StatusCode::SERVICE_UNAVAILABLE
}

async fn list(State((ledger, _)): Payments) -> Result<Json<Vec<u64>>, StatusCode> {
    let orders = ledger.query((), Consistency::Strong).await;
    Ok(Json(orders.map_err(unavailable)?.result))
}
