//! The calls on a set of leases and on the leases that a process holds.

use std::rc::{Rc, Weak};
use std::time::Duration;

use smalti::Error;
use smalti::leases::{Lease, Leases};
use smalti_sim::{sleep, timeout};
use tokio::task::spawn_local;

use super::model::{HoldRecord, RequestRecord, RevocationRecord};
use crate::api::actions::{Argument, LeaseCall};
use crate::api::handles::{AppHandle, HandleNeed, HandleUsage, TypedHandle};
use crate::api::journal::{Method, Stamp};
use crate::api::process::{AppProcess, WorldRun};

/// The interval at which a holder calls `is_held`.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

enum TypedLease {
    WithValue(Lease<u8, u64>),
    Lock(Lease<u8>),
}

impl TypedLease {
    fn is_held(&self) -> bool {
        match self {
            Self::WithValue(lease) => lease.is_held(),
            Self::Lock(lease) => lease.is_held(),
        }
    }

    const fn token(&self) -> u64 {
        match self {
            Self::WithValue(lease) => lease.token(),
            Self::Lock(lease) => lease.token(),
        }
    }

    async fn lost(&self) {
        match self {
            Self::WithValue(lease) => lease.lost().await,
            Self::Lock(lease) => lease.lost().await,
        }
    }

    async fn release(self) -> bool {
        match self {
            Self::WithValue(lease) => lease.release().await,
            Self::Lock(lease) => lease.release().await,
        }
    }
}

pub(in crate::api) struct HeldLease {
    lease: TypedLease,
    hold: Hold,
    /// A lease keeps its member or its client in use.
    usage: Rc<HandleUsage>,
}

/// Records the end of a hold when it is dropped.
struct Hold {
    run: Rc<WorldRun>,
    index: usize,
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut journal = self.run.journal.borrow_mut();
        let now = journal.stamp();
        let ended = &mut journal.leases.holds[self.index].ended;
        *ended = now.min(*ended);
    }
}

impl HeldLease {
    /// Records and returns whether the lease is still held.
    pub(in crate::api) fn poll(&self) -> bool {
        let is_held = self.lease.is_held();
        let mut journal = self.hold.run.journal.borrow_mut();
        let now = journal.stamp();
        let record = &mut journal.leases.holds[self.hold.index];
        if !is_held {
            record.is_lost = true;
            record.ended = now.min(record.ended);
        } else if record.is_lost {
            journal.fail("a lost lease is held again".to_owned());
        } else {
            record.last_held = Some(now);
        }
        is_held
    }

    /// Polls the lease until it is dropped or lost.
    async fn monitor(lease: Weak<Self>) {
        while lease.upgrade().is_some_and(|lease| lease.poll()) {
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn request_value<A>(
    leases: &Leases<u8, u64, A>,
    method: Method,
    key: u8,
    value: u64,
) -> Result<Option<TypedLease>, Error> {
    let lease = match method {
        Method::TryAcquire => leases.try_acquire(key, value).await?,
        _ => Some(leases.acquire(key, value).await?),
    };
    Ok(lease.map(TypedLease::WithValue))
}

async fn request_lock<A>(
    locks: &Leases<u8, (), A>,
    method: Method,
    key: u8,
) -> Result<Option<TypedLease>, Error> {
    let lease = match method {
        Method::TryAcquire => locks.try_lock(key).await?,
        _ => Some(locks.lock(key).await?),
    };
    Ok(lease.map(TypedLease::Lock))
}

impl AppProcess {
    pub(in crate::api) async fn call_leases(
        &self,
        call: LeaseCall,
        argument: Argument,
    ) -> Result<(), Error> {
        let method = match call {
            LeaseCall::Acquire | LeaseCall::AcquireBriefly => Method::Acquire,
            LeaseCall::TryAcquire => Method::TryAcquire,
            LeaseCall::Revoke => return self.revoke(argument).await,
            LeaseCall::Release | LeaseCall::DropLease | LeaseCall::SetValue => {
                let oldest = self.leases.borrow_mut().pop_front();
                return match (call, oldest) {
                    (LeaseCall::Release, Some(lease)) => self.release(lease).await,
                    (LeaseCall::SetValue, Some(lease)) => self.set_value(lease).await,
                    (_, lease) => {
                        if let Some(lease) = lease {
                            lease.poll();
                        }
                        Ok(())
                    }
                };
            }
        };
        let handle = self.select(argument, HandleNeed::Any).await?;
        let lease = self.acquire(&handle, method, argument.key()).await?;
        drop(handle);
        match lease {
            Some(lease) if call == LeaseCall::AcquireBriefly => {
                sleep(Duration::from_millis(150)).await;
                self.release(lease).await
            }
            lease => {
                self.leases.borrow_mut().extend(lease);
                Ok(())
            }
        }
    }

    pub(in crate::api) async fn acquire(
        &self,
        handle: &AppHandle,
        method: Method,
        key: u8,
    ) -> Result<Option<Rc<HeldLease>>, Error> {
        let call = self.begin(method, Some(handle.index()));
        let request = RequestRecord {
            call: call.index,
            key,
        };
        let value = call.index.0 as u64;
        self.journal().leases.requests.push(request);
        let Some(lease) = call.end(match &handle.typed {
            TypedHandle::Leases(leases) => request_value(leases, method, key, value).await,
            TypedHandle::LeaseClient(leases) => request_value(leases, method, key, value).await,
            TypedHandle::Locks(locks) => request_lock(locks, method, key).await,
            TypedHandle::LockClient(locks) => request_lock(locks, method, key).await,
            _ => unreachable!("the handle belongs to a set of leases"),
        })?
        else {
            return Ok(None);
        };
        let index = {
            let mut journal = self.journal();
            let granted = journal.stamp();
            journal.leases.holds.push(HoldRecord {
                request,
                token: lease.token(),
                granted,
                last_held: None,
                ended: Stamp::NEVER,
                is_lost: false,
            });
            journal.leases.holds.len() - 1
        };
        let lease = Rc::new(HeldLease {
            lease,
            hold: Hold {
                run: self.run.clone(),
                index,
            },
            usage: handle.usage.clone(),
        });
        lease.poll();
        // Two holders may overlap for less than the poll interval.
        let mut all = self.run.leases.take();
        all.retain(|other| other.upgrade().is_some_and(|other| other.poll()));
        all.push(Rc::downgrade(&lease));
        self.run.leases.replace(all);
        spawn_local(HeldLease::monitor(Rc::downgrade(&lease)));
        self.check_value(handle, &lease, key, value).await;
        Ok(Some(lease))
    }

    /// Checks that the holder of `key` reads its own value.
    async fn check_value(&self, handle: &AppHandle, lease: &HeldLease, key: u8, value: u64) {
        let begin = || self.begin(Method::Read, Some(handle.index()));
        let found = match &handle.typed {
            TypedHandle::Leases(leases) => Ok(leases.get(&key)),
            TypedHandle::LeaseClient(leases) if key == 0 => begin().end(leases.get(&key).await),
            TypedHandle::LeaseClient(leases) => {
                let entries = begin().end(leases.range(key..=key, 1).await);
                entries.map(|entries| entries.result.first().map(|(_, value)| *value))
            }
            _ => return,
        };
        if found.is_ok_and(|found| found != Some(value)) && lease.poll() {
            self.journal().leases.unpublished.push(lease.hold.index);
        }
    }

    pub(in crate::api) async fn release(&self, lease: Rc<HeldLease>) -> Result<(), Error> {
        let was_held = lease.poll();
        let HeldLease { lease, hold, usage } =
            Rc::into_inner(lease).expect("the monitor has a weak reference");
        let index = hold.index;
        drop(hold);
        if !was_held
            && timeout(Duration::from_secs(60), lease.lost())
                .await
                .is_none()
        {
            self.fail("a lease is not held, but `lost` does not return");
        }
        let call = self.begin(Method::Release, Some(usage.index));
        let is_released = call.end(Ok::<_, Error>(lease.release().await))?;
        if is_released && !was_held {
            self.fail("the release of a lost lease reports that it was held");
        }
        self.journal().leases.holds[index].is_lost |= !is_released;
        Ok(())
    }

    /// Revokes the latest lease of a key, which may have ended.
    async fn revoke(&self, argument: Argument) -> Result<(), Error> {
        let handle = self.select(argument, HandleNeed::Any).await?;
        let key = argument.key();
        let call = self.begin(Method::Removal, Some(handle.index()));
        let (index, token) = {
            let leases = &mut self.journal().leases;
            let latest = leases.holds.iter().rfind(|it| it.request.key == key);
            let token = latest.map_or(0, |it| it.token);
            leases.revocations.push(RevocationRecord {
                call: call.index,
                token,
                is_revoked: None,
            });
            (leases.revocations.len() - 1, token)
        };
        let is_revoked = call.end(match &handle.typed {
            TypedHandle::Leases(leases) => leases.revoke(key, token).await,
            TypedHandle::LeaseClient(leases) => leases.revoke(key, token).await,
            TypedHandle::Locks(locks) => locks.revoke(key, token).await,
            TypedHandle::LockClient(locks) => locks.revoke(key, token).await,
            _ => unreachable!("the handle belongs to a set of leases"),
        })?;
        self.journal().leases.revocations[index].is_revoked = Some(is_revoked);
        Ok(())
    }

    async fn set_value(&self, held: Rc<HeldLease>) -> Result<(), Error> {
        if let TypedLease::WithValue(lease) = &held.lease {
            let call = self.begin(Method::Write, Some(held.usage.index));
            let value = call.index.0 as u64;
            let is_replaced = call.end(lease.set_value(value).await);
            let handles = self.handles.borrow().clone();
            let handle = handles.iter().find(|it| it.index() == held.usage.index);
            match (is_replaced, handle) {
                (Ok(true), Some(handle)) => {
                    self.check_value(handle, &held, *lease.key(), value).await;
                }
                (Ok(false), _)
                    if held.poll() && !self.journal().may_be_revoked(held.hold.index) =>
                {
                    self.fail("set_value reports the loss of a lease that is held");
                }
                _ => {}
            }
        }
        self.leases.borrow_mut().push_back(held);
        Ok(())
    }
}
