//! The public handle for operators.

use std::fmt;

use smalti_base::Error;
#[cfg(doc)]
use smalti_base::ErrorKind;
use smalti_base::id::{GroupId, PeerId};
use smalti_consensus::ids::Version;
use tokio::io::AsyncWrite;

use super::client::AdminClient;
use super::inspection::{Inspection, inspect};
use super::protocol::VerifiedMember;
use crate::connections::Connections;
use crate::groups::admin::backup::{Backup, BackupInfo};
use crate::groups::admin::operation::Operation;
use crate::groups::{self, GroupCredentials, Groups};

/// A handle for the tasks of an operator, returned by [`Network::admin`](crate::Network::admin).
///
/// The methods with a `peer` send a request to that node. The others act on a group that this node
/// has joined.
///
/// # Examples
/// ```no_run
/// # use smalti::{Error, Network, PeerId};
/// # async fn example(network: Network, peer: PeerId) -> Result<(), Error> {
/// for group in network.admin().inspect(peer).await?.groups {
///     println!("{} has {} voters", group.name, group.voters.len());
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Copy)]
pub struct Admin<'a> {
    connections: &'a Connections,
    groups: &'a Groups,
}

impl<'a> Admin<'a> {
    pub(crate) const fn new(connections: &'a Connections, groups: &'a Groups) -> Self {
        Self {
            connections,
            groups,
        }
    }

    /// Writes a backup of a group that this node has joined to `out`, and returns its description.
    ///
    /// The backup includes all writes that were acknowledged before the call, and the retained
    /// messages of a log or events of a state machine. It is streamed with a few mebibytes of
    /// memory, and the group remains available. Retention does not remove the messages from this
    /// node until they are written. `out` is flushed, but not synced or closed.
    ///
    /// # Errors
    /// After an error, `out` may have received an incomplete backup, which cannot be restored.
    /// - [`ErrorKind::FailedPrecondition`] if this node is not a member, or the group has stopped
    ///   on it.
    /// - [`ErrorKind::Unavailable`] if a linearizable read fails, for example without a quorum, or
    ///   if this node cannot read some of the messages.
    /// - [`ErrorKind::Incompatible`] if the snapshot of the state cannot be decoded again.
    /// - [`ErrorKind::Io`] if `out` fails.
    ///
    /// # Cancel safety
    /// If the future is dropped, `out` may have received an incomplete backup.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     network: smalti::Network,
    /// #     group: smalti::Group,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut file = tokio::fs::File::create_new("prices.backup").await?;
    /// network.admin().backup(group.id(), &mut file).await?;
    /// file.sync_all().await?;
    /// # Ok(()) }
    /// ```
    pub async fn backup(
        self,
        group: GroupId,
        out: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<BackupInfo, Error> {
        Ok(groups::backup(self.groups.table(), group, out).await?)
    }

    /// Replaces the state of a group that this node has joined with a backup, and returns the
    /// version at which the backup was restored.
    ///
    /// All members restore the backup at the same log index, and later commands see its state.
    /// **Writes since the backup was taken are lost**, unless another backup contains them. The
    /// backup may come from another group with the same state machine.
    ///
    /// **A log must never have had a message.** It receives the messages, the offsets, the
    /// producers and the consumer groups of the backup, and the age of the messages starts again at
    /// zero. Once the first message is restored, the group rejects commands until the restore is
    /// complete. A restore that was interrupted continues if it is repeated with the same backup.
    ///
    /// A state machine that has already emitted events receives only the state. If that state
    /// [holds events](crate::groups::ApplyContext::retain_from), as an outbox does, **the events
    /// after the backup are erased**, and no later restore returns them. Otherwise, they remain.
    /// Offsets are never reused, and consumers report the erased events as missed. A lagging member
    /// serves them until it has applied the restore. A running consumer still returns the events
    /// that it has already received, so stop the relay of an outbox first. Restoring such a state
    /// without its events raises the group to rules release 4, which prevents a rollback to Smalti
    /// 0.1.0.
    ///
    /// If the node is waiting for a group that no longer exists, the restore
    /// [creates](Self::create) the group. No member becomes ready before the backup is in place.
    ///
    /// The members of a durable group first write their current state to a `.backup` file in their
    /// data directories.
    ///
    /// # Errors
    /// The state is unchanged, unless the error [may have applied](Error::may_have_applied).
    /// - [`ErrorKind::FailedPrecondition`] if this node is not a member, or if the group is a log
    ///   that has had other messages.
    /// - [`ErrorKind::PermissionDenied`] if this node is not a writer.
    /// - [`ErrorKind::Incompatible`] if the backup does not match the group's state machine.
    /// - [`ErrorKind::InvalidInput`] or [`ErrorKind::Io`] if the backup is corrupt or cannot be
    ///   read.
    /// - [`ErrorKind::Unavailable`] if the group did not commit all parts of the backup, or if a
    ///   voter lacks the version that the backup requires. Also if the group cannot adopt rules
    ///   release 4, because a member runs 0.1.0 or a durable voter is disconnected. The error names
    ///   that member.
    ///
    /// # Cancel safety
    /// If the future is dropped, the backup may still be restored.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     network: smalti::Network,
    /// #     group: smalti::Group,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::admin::Backup;
    ///
    /// let file = tokio::fs::File::open("prices.backup").await?;
    /// network.admin().restore(group.id(), Backup::open(file).await?).await?;
    /// # Ok(()) }
    /// ```
    pub async fn restore(self, group: GroupId, backup: Backup<'_>) -> Result<Version, Error> {
        Ok(groups::restore(self.groups.table(), group, backup).await?)
    }

    /// Creates an empty group that this node has joined, without a quorum of the bootstrap peers.
    ///
    /// Use this method if the node is [waiting](crate::groups::Waiting) for members or bootstrap
    /// peers that will never return, or with [`join_only`](crate::groups::GroupBuilder::join_only).
    /// Call it on one node only. If the group still exists elsewhere, the two generations conflict
    /// when they meet. The method returns once the creation has begun; wait for
    /// [`online`](crate::groups::GroupConditions::online).
    ///
    /// # Errors
    /// - [`ErrorKind::AlreadyExists`] if the node belongs to a generation, or if a member was alive
    ///   in the last 60 s.
    /// - [`ErrorKind::FailedPrecondition`] if the node has not joined the group, or is still
    ///   looking for it.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// # let key = smalti::GroupKey::named("ledger");
    /// let group = network.groups().with_key(key).join_only().join().await?;
    /// // Later, once an operator has confirmed that the group does not exist:
    /// network.admin().create(group.id())?;
    /// group.when().online().await?;
    /// # Ok(()) }
    /// ```
    pub fn create(self, group: GroupId) -> Result<(), Error> {
        Ok(groups::force_creation(self.groups.table(), group, false)?)
    }

    /// Requests a status report from `peer`, for operators and tools.
    ///
    /// The report includes the status of the peer's groups, the statistics of its streams, and the
    /// consumers with incompatible schemas, up to 10,000 items in total. The contents are not
    /// authenticated.
    ///
    /// The method has no timeout, so it waits for as long as the connection remains open.
    ///
    /// # Errors
    /// Fails if the peer is unreachable or closes the link without a response.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::{Error, Network, PeerId};
    /// # async fn example(network: Network, peer: PeerId) -> Result<(), Error> {
    /// let report = network.admin().inspect(peer).await?;
    /// println!("{peer} is a member of {} groups", report.groups.len());
    /// # Ok(()) }
    /// ```
    pub async fn inspect(self, peer: PeerId) -> Result<Inspection, Error> {
        Ok(inspect(self.connections, peer, None).await?)
    }

    /// Sends an admin command to `peer`, which must be a member of the group.
    ///
    /// This node must be a [named operator](crate::NetworkBuilder::with_operators) of the peer. If
    /// the peer names no operators, this node must have the [credentials](GroupCredentials) of a
    /// writer. `group` is either a `GroupCredentials` or a group id. If it is an id and this node
    /// has joined that group, the node uses the keys with which it joined.
    ///
    /// The method returns once the peer has started the operation. Use [`inspect`](Self::inspect)
    /// to observe the result.
    ///
    /// # Errors
    /// - [`ErrorKind::PermissionDenied`] if a credential is missing, or if the peer does not prove
    ///   that it is a writer of the group. [`Operation::Forget`] affects only the peer, and
    ///   requires no proof.
    /// - [`ErrorKind::FailedPrecondition`] if the operation does not apply.
    /// - [`ErrorKind::Unavailable`] if the connection fails. The operation may have taken effect.
    ///
    /// # Cancel safety
    /// If the future is dropped, the operation may still take effect.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     network: smalti::Network,
    /// #     peer: smalti::PeerId,
    /// #     id: smalti::GroupId,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::admin::Operation;
    ///
    /// // Move the leadership away from `peer` before maintenance.
    /// network.admin().operate(peer, id, Operation::TransferLeadership).await?;
    /// # Ok(()) }
    /// ```
    pub async fn operate(
        self,
        peer: PeerId,
        group: impl Into<GroupCredentials>,
        operation: Operation,
    ) -> Result<(), Error> {
        let client = self.client(peer, group.into());
        Ok(client.operate(operation).await?)
    }

    /// Verifies that `peer` is a writer of the group and accepts admin commands from this node.
    ///
    /// The reports of [`inspect`](Self::inspect) are not authenticated. Call this method before you
    /// base a decision on one. The method has no side effects.
    ///
    /// # Errors
    /// Fails if a [credential](GroupCredentials) is missing, if the peer is a reader or its proof
    /// is invalid, or if the connection fails.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     network: smalti::Network,
    /// #     peer: smalti::PeerId,
    /// #     id: smalti::GroupId,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// network.admin().verify_member(peer, id).await?;
    /// let report = network.admin().inspect(peer).await?;
    /// # Ok(()) }
    /// ```
    pub async fn verify_member(
        self,
        peer: PeerId,
        group: impl Into<GroupCredentials>,
    ) -> Result<VerifiedMember, Error> {
        Ok(self.client(peer, group.into()).verify().await?)
    }

    /// Requests a [backup](Self::backup) of a group from `peer`, and writes it to
    /// `out`.
    ///
    /// The request is authorized as for [`operate`](Self::operate). No data is accepted until the
    /// peer has proved that it is a writer of the group. `progress` is called with the number of
    /// bytes received so far.
    ///
    /// # Errors
    /// Returns the errors of [`verify_member`](Self::verify_member), and also fails if the
    /// peer cannot take the backup, if the data is invalid or if `out` fails. Unless `out` has
    /// failed, an incomplete backup ends with a marker that voids it. Such a backup cannot be
    /// restored, but another one can follow it.
    ///
    /// # Cancel safety
    /// If the future is dropped, `out` may have received an incomplete backup.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     network: smalti::Network,
    /// #     peer: smalti::PeerId,
    /// #     id: smalti::GroupId,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut file = tokio::fs::File::create_new("prices.backup").await?;
    /// let progress = |bytes: u64| println!("received {bytes} bytes");
    /// network.admin().backup_from(peer, id, &mut file, progress).await?;
    /// file.sync_all().await?;
    /// # Ok(()) }
    /// ```
    pub async fn backup_from(
        self,
        peer: PeerId,
        group: impl Into<GroupCredentials>,
        out: &mut (dyn AsyncWrite + Send + Unpin),
        mut progress: impl FnMut(u64) + Send,
    ) -> Result<BackupInfo, Error> {
        let client = self.client(peer, group.into());
        Ok(client.backup(out, &mut progress).await?)
    }

    /// Sends a backup to `peer`, which [restores](Self::restore) the group from
    /// it. **Writes since the backup are lost.**
    ///
    /// The request is authorized as for [`operate`](Self::operate). No data is sent until the peer
    /// has proved that it is a writer of the group. `progress` is called with the number of bytes
    /// sent so far.
    ///
    /// # Errors
    /// Returns the errors of [`verify_member`](Self::verify_member), and those of
    /// [`restore`](Self::restore). If the connection fails, the restore may have taken effect.
    ///
    /// # Cancel safety
    /// If the future is dropped, the restore may still take effect.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     network: smalti::Network,
    /// #     peer: smalti::PeerId,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::admin::Backup;
    ///
    /// let backup = Backup::open(tokio::fs::File::open("prices.backup").await?).await?;
    /// let progress = |bytes: u64| println!("sent {bytes} bytes");
    /// network.admin().restore_to(peer, backup.info().group(), backup, progress).await?;
    /// # Ok(()) }
    /// ```
    pub async fn restore_to(
        self,
        peer: PeerId,
        group: impl Into<GroupCredentials>,
        backup: Backup<'_>,
        mut progress: impl FnMut(u64) + Send,
    ) -> Result<(), Error> {
        let client = self.client(peer, group.into());
        Ok(client.restore(backup, &mut progress).await?)
    }

    fn client(self, peer: PeerId, credentials: GroupCredentials) -> AdminClient<'a> {
        AdminClient::new(self.connections, self.groups, peer, credentials)
    }
}

impl fmt::Debug for Admin<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin").finish_non_exhaustive()
    }
}
