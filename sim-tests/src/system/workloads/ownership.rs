//! Opens, drops, deletes and recreates one map from concurrent tasks, with differing settings.
//!
//! The contract does not cover the map, because any server may be its only replica. The checks
//! concern the handles of one process.

use std::cell::RefCell;
use std::collections::BTreeMap;

use smalti_core::collections::{CollectionConfig, Map, Reader};
use smalti_core::groups::Stopped;
use smalti_core::{ErrorKind, Network, select};
use smalti_sim::{AppResult, Phase, Replica, Workload, phase, reached, sleep, timeout};

use crate::system::run::{Failure, SystemRun, is_server, is_terminated, serve};
use crate::system::{SECOND, SERVERS};

const SCRATCH: &str = "scratch";

const SHARED: &str = "two handles shared a member";
const REFUSED: &str = "an opening conflicted with a handle";
const EMPTIED: &str = "a handle saw the deletion of its map";
pub(in crate::system) const COVERAGE: &[&str] = &[SHARED, REFUSED, EMPTIED];

/// The type and the settings of a member. Those of a handle vary independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    Usual,
    OtherType,
    ThreeVoters,
}

/// A task that is opening the map, or that has a handle.
struct User {
    variant: Variant,
    /// Returns whether the member of the handle is running.
    is_running: Option<Box<dyn Fn() -> bool>>,
}

/// The users in one process, and the number of times that each variant was requested.
#[derive(Default)]
struct Users {
    current: RefCell<BTreeMap<u64, User>>,
    requests: RefCell<[u64; 3]>,
}

/// Removes a user when it is dropped.
struct Registered<'a>(&'a Users, u64);

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        self.0.current.borrow_mut().remove(&self.1);
    }
}

impl Users {
    fn foreign_requests(&self, variant: Variant) -> u64 {
        let requests = self.requests.borrow();
        requests.iter().sum::<u64>() - requests[variant as usize]
    }
}

pub(super) struct OwnershipWorkload(SystemRun);

impl OwnershipWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        run.dynamic.add_uncovered(SCRATCH);
        Self(run)
    }

    /// Builds a new configuration each time, whose validators are equal but not identical.
    fn config(&self, variant: Variant) -> CollectionConfig {
        let config = self.0.setup.collection_config();
        let config = config.with_command_timeout(self.0.duration(SECOND, 5 * SECOND));
        match variant {
            Variant::ThreeVoters => {
                let consensus = self.0.setup.consensus_config().with_max_voters(3);
                config.with_consensus_config(consensus)
            }
            _ => config,
        }
    }

    async fn open_repeatedly(
        &self,
        network: &Network,
        replica: &Replica,
        users: &Users,
    ) -> Failure {
        let run = &self.0;
        let servers = self.0.control().deployment(SERVERS);
        loop {
            run.pause().await;
            if !servers.is_ready(replica.name()) || phase() != Phase::Faults {
                continue;
            }
            let request = async {
                match run.roll(5) {
                    0 => {
                        self.use_map::<u32>(network, replica, users, Variant::OtherType)
                            .await;
                    }
                    1 => {
                        self.use_map::<u64>(network, replica, users, Variant::ThreeVoters)
                            .await;
                    }
                    _ => {
                        self.use_map::<u64>(network, replica, users, Variant::Usual)
                            .await;
                    }
                }
            };
            // Some requests are cancelled while they wait for the member.
            let patience = if run.roll(4) == 0 {
                SECOND / 100
            } else {
                6 * SECOND
            };
            let _ = timeout(run.duration(SECOND / 10_000, patience), request).await;
        }
    }

    async fn use_map<V: smalti_core::collections::Value + From<u8>>(
        &self,
        network: &Network,
        replica: &Replica,
        users: &Users,
        variant: Variant,
    ) {
        let run = &self.0;
        let id = self.0.unique();
        let is_contended = users
            .current
            .borrow()
            .values()
            .any(|it| it.variant != variant);
        let foreign_requests = users.foreign_requests(variant);
        users.requests.borrow_mut()[variant as usize] += 1;
        let is_running = None;
        let _user = Registered(users, id);
        let user = User {
            variant,
            is_running,
        };
        users.current.borrow_mut().insert(id, user);

        let builder = Map::<u64, V>::builder(network, SCRATCH).with_config(self.config(variant));
        let opened = match run.roll(4) {
            0 => builder.reader().await.map(|reader| (reader, None)),
            _ => builder.writer().await.map(|it| (it.reader(), Some(it))),
        };
        let (reader, writer) = match opened {
            Ok(opened) => opened,
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                let has_rival = is_contended || users.foreign_requests(variant) > foreign_requests;
                assert!(has_rival, "{variant:?} is refused without a rival: {error}");
                return reached(REFUSED);
            }
            // The node may be shutting down, or its disk may be failing.
            Err(error) => return tracing::info!(%error, "failed to open the map"),
        };
        Self::check_neighbours(users, id, variant, &reader);

        for key in 0..run.roll(4) {
            match &writer {
                Some(writer) if run.roll(12) == 0 => drop(writer.delete().await),
                Some(writer) => drop(writer.insert(key, V::from(1)).await),
                None => sleep(SECOND).await,
            }
            match reader.status().stopped {
                Some(Stopped::Deleted) => {
                    assert!(reader.is_empty(), "a deleted map has contents");
                    reached(EMPTIED);
                }
                Some(Stopped::Left | Stopped::ShutDown) => {
                    assert!(is_terminated(replica), "the member of a handle has stopped");
                }
                _ => {}
            }
        }
    }

    /// Checks a new handle against the other handles of the process, and records it.
    fn check_neighbours<V: smalti_core::collections::Value>(
        users: &Users,
        id: u64,
        variant: Variant,
        reader: &Reader<Map<u64, V>>,
    ) {
        let reader = reader.clone();
        let is_running = move || reader.status().stopped.is_none();
        let mut current = users.current.borrow_mut();
        for other in current.values().filter(|_| is_running()) {
            if other.is_running.as_ref().is_some_and(|it| it()) {
                assert_eq!(other.variant, variant, "two variants are open together");
                reached(SHARED);
            }
        }
        if let Some(user) = current.get_mut(&id) {
            user.is_running = Some(Box::new(is_running));
        }
    }
}

impl Workload for OwnershipWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        if !is_server(&replica) {
            return Ok(());
        }
        let users = Users::default();
        let task = || self.open_repeatedly(&network, &replica, &users);
        serve(&replica, async {
            select! {
                failure = task() => failure,
                failure = task() => failure,
            }
        })
        .await
    }
}
