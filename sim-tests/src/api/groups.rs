//! The calls that open and end members, which maps and leases share.

use std::rc::Rc;

use futures_util::future::try_join;
use smalti::collections::{CollectionConfig, Map, Stopped};
use smalti::{Error, GroupKey};

use super::actions::{Argument, GroupCall};
use super::handles::{AppHandle, HandleNeed, NAME, OpenRequest, PREFIX, TypedHandle};
use super::journal::{Declaration, DeletionRecord, HandleRole, Method, Stamp};
use super::map::calls::MapValue;
use super::process::AppProcess;
use smalti::groups::Storage;

impl AppProcess {
    pub(super) async fn call_group(
        &self,
        call: GroupCall,
        argument: Argument,
    ) -> Result<(), Error> {
        let writer = OpenRequest::of(HandleRole::Writer);
        let reader = OpenRequest::of(HandleRole::Reader);
        let network = &self.network;
        let request = match call {
            GroupCall::Writer => writer,
            GroupCall::TwoWriters => {
                let both = try_join(self.open(writer), self.open(writer));
                return both.await.map(drop);
            }
            GroupCall::OnlineWriter => writer.online(),
            GroupCall::Reader if argument.variant() == 0 => reader.online(),
            GroupCall::Reader => reader,
            GroupCall::Client => OpenRequest::of(HandleRole::Client),
            GroupCall::JoinOnly => OpenRequest::of(HandleRole::Joiner),
            GroupCall::OtherSettings => OpenRequest {
                declaration: Declaration::OtherSettings,
                ..writer
            },
            GroupCall::WrongKeyType => {
                let builder = Map::<String, MapValue>::builder(network, NAME);
                return self.open_mistyped(builder, Declaration::WrongKeyType).await;
            }
            GroupCall::WrongValueType => {
                let builder = Map::<u8, bool>::builder(network, NAME);
                return self
                    .open_mistyped(builder, Declaration::WrongValueType)
                    .await;
            }
            GroupCall::Host => return self.host(),
            GroupCall::DropAll => {
                if argument.drops_futures() {
                    self.drop_futures_and_leases();
                }
                self.handles.take();
                return Ok(());
            }
            GroupCall::DropHandle => {
                let mut handles = self.handles.borrow_mut();
                let position = argument.handle() % handles.len().max(1);
                handles.remove(position);
                return Ok(());
            }
            GroupCall::Leave => return self.leave(argument).await,
            GroupCall::LeaveAll => return self.leave_all().await,
            GroupCall::Delete => return self.delete(argument).await,
            GroupCall::Recreate => {
                for _ in 0..argument.repetitions() {
                    self.delete(Argument::default()).await?;
                    self.open(writer.online()).await?;
                }
                return Ok(());
            }
            GroupCall::Transfer => return self.transfer_leadership(argument).await,
            GroupCall::Inspect => return self.inspect().await,
            GroupCall::Forget => return self.forget_copy().await,
            GroupCall::Command => return self.command(argument).await,
            GroupCall::OpenUnrelated => return self.open_unrelated().await,
        };
        self.open(request).await.map(drop)
    }

    fn host(&self) -> Result<(), Error> {
        if self.journal().process(self.index).hosts_since < Stamp::NEVER {
            return Ok(());
        }
        let call = self.begin(Method::Host, None);
        call.end(
            self.network
                .host::<Map<u8, MapValue>>(PREFIX, self.config(Declaration::Usual)),
        )?;
        let mut journal = self.journal();
        journal.processes[self.index.0].hosts_since = journal.stamp();
        // The declaration has a task until the node shuts down.
        self.idle_tasks.update(|tasks| tasks + 1);
        Ok(())
    }

    async fn leave(&self, argument: Argument) -> Result<(), Error> {
        let handle = self.select(argument, HandleNeed::Member).await?;
        let call = self.begin(Method::Leave, Some(handle.index()));
        let member = handle.member().expect("the handle is a member");
        if matches!(handle.typed, TypedHandle::Leases(_) | TypedHandle::Locks(_)) {
            // The handles of a set of leases stop working, even if the node remains a member.
            self.handles
                .borrow_mut()
                .retain(|other| other.member().is_none());
        }
        call.end(match &handle.typed {
            TypedHandle::Leases(leases) => leases.leave().await,
            TypedHandle::Locks(locks) => locks.leave().await,
            _ => member.leave().await,
        })?;
        if member.status().stopped.is_none() {
            self.fail("a member is running after it has left");
        }
        self.forget(&handle);
        Ok(())
    }

    pub(super) async fn leave_all(&self) -> Result<(), Error> {
        for group in self.network.groups().joined() {
            let call = self.begin(Method::Leave, None);
            call.end(self.network.groups().leave(group).await)?;
        }
        Ok(())
    }

    pub(super) async fn delete(&self, argument: Argument) -> Result<(), Error> {
        let handle = self.select(argument, HandleNeed::Writer).await?;
        let member = handle.member().expect("a writer is a member");
        let was_running = member.status().stopped.is_none();
        let call = self.begin(Method::Delete, Some(handle.index()));
        let result = call.end(member.delete().await);
        if member.status().stopped.is_some() {
            self.forget(&handle);
        }
        result?;
        if let Some(generation) = member.status().generation.filter(|_| was_running) {
            let mut journal = self.journal();
            let at = journal.stamp();
            journal.deletions.push(DeletionRecord { generation, at });
        }
        Ok(())
    }

    async fn transfer_leadership(&self, argument: Argument) -> Result<(), Error> {
        let handle = self.select(argument, HandleNeed::Writer).await?;
        let member = handle.member().expect("a writer is a member");
        let local = self.network.local().id();
        let now = self.journal().stamp();
        // Three online writers are three voters.
        let has_voters = self.journal().writer_nodes(now.until(now)).len() >= 3;
        // A voter whose application has dropped its handles does not take the leadership.
        let has_successor = self.journal().has_other_open_writer(self.index, now);
        let is_possible = has_voters && has_successor && member.status().leader == Some(local);
        let method = if is_possible {
            Method::Transfer
        } else {
            Method::FutileTransfer
        };
        let call = self.begin(method, Some(handle.index()));
        if call.end(member.transfer_leadership(None).await)? == local {
            self.fail("a transfer of the leadership returns the old leader");
        }
        Ok(())
    }

    async fn inspect(&self) -> Result<(), Error> {
        let call = self.begin(Method::Inspect, None);
        self.network.list_groups().await;
        // Each other node has the address of node 0 if that is its bootstrap peer.
        if self.node == 0 || self.run.setup.uses_mdns() {
            return call.end(Ok::<_, Error>(()));
        }
        let peer = self.journal().peer_of(0);
        call.end(self.network.admin().inspect(peer).await).map(drop)
    }

    /// Opens a map that only this node can use, which no other node must be able to prevent.
    pub(super) async fn open_unrelated(&self) -> Result<(), Error> {
        let config = CollectionConfig::default()
            .with_storage(Storage::InMemory)
            .with_secret(GroupKey::from_bytes([100 + self.node as u8; 32]));
        let builder = Map::<u8, u8>::builder(&self.network, "unrelated").with_config(config);
        let call = self.begin(Method::OpenUnrelated, None);
        call.end(builder.writer().await).map(drop)
    }

    /// Checks that each stopped handle has a cause, and that a deleted map is empty.
    pub(super) fn check_stopped_handles(&self) {
        let handles: Vec<Rc<AppHandle>> = self.handles.borrow().iter().cloned().collect();
        for handle in handles {
            let Some(reason) = handle.member().and_then(|member| member.status().stopped) else {
                continue;
            };
            let has_contents =
                matches!(&handle.typed, TypedHandle::MapWriter(map) if !map.is_empty());
            if reason == Stopped::Deleted && has_contents {
                self.fail("a deleted map has contents");
            }
            self.journal().check_stop(handle.index(), &reason);
        }
    }
}
