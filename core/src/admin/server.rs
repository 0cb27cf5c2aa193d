//! The node's side of the admin protocol.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join;
use smalti_base::id::{GroupId, PeerId};
use smalti_base::mutant;
use smalti_consensus::keys::{MemberProof, ProofScope};
use tokio::io::AsyncWriteExt;

use super::inspection::{InspectionSources, Report};
use super::protocol::{
    AdminAccepted, AdminMessage, AdminProtocol, Command, OperationError, PART_TIMEOUT, Request,
    pipe, proof_scope, recv_part, send_parts,
};
use crate::connections::link::Link;
use crate::connections::{LinkError, Listener, Permit};
use crate::groups::credentials;
use crate::groups::{self, Backup, Groups, Operation, OperationRefused};
use crate::runtime::Reservation;
use crate::task::{Tasks, warn_limited};
use crate::tickets::while_admitted;

/// The estimated memory of one report of an inspection, in bytes.
const REPORT_BYTES: usize = 512;

/// Serves the admin protocol until the node shuts down.
///
/// If `operators` is `None`, the node accepts admin commands from any peer that has the credentials
/// of a writer.
pub(crate) fn start(
    tasks: &Tasks,
    node: InspectionSources,
    operators: Option<BTreeSet<PeerId>>,
    listener: Listener<AdminProtocol>,
) {
    let operators = operators.map(Arc::new);
    let answer = |link, first_message, permit| {
        let responder = AdminResponder {
            node,
            operators,
            link,
            permit: Some(permit),
            reservation: None,
        };
        responder.run(first_message)
    };
    let serving = listener.serve(tasks.clone(), "answer an admin request", answer);
    tasks.spawn("serve admin requests", serving);
}

/// Responds to one request.
struct AdminResponder {
    node: InspectionSources,
    operators: Option<Arc<BTreeSet<PeerId>>>,
    link: Link<AdminProtocol>,
    /// Charges the request to the peer's budget, and limits its duration.
    permit: Option<Permit>,
    /// Replaces the permit once a slow command is authorized.
    reservation: Option<Reservation<PeerId>>,
}

impl AdminResponder {
    async fn run(mut self, first_message: AdminMessage) {
        let responded = match first_message {
            AdminMessage::Inspect => {
                let reports = self.node.reports().await;
                self.send_reports(reports).await
            }
            AdminMessage::InspectGroups(groups) => {
                let reports = self.node.group_reports(&groups.into_iter().collect());
                self.send_reports(reports).await
            }
            AdminMessage::Request(request) => self.run_command(&request).await,
            _ => return,
        };
        if let Err(error) = responded {
            let peer = self.link.peer().short();
            tracing::debug!(%peer, %error, "failed to answer an admin request");
            return;
        }
        let (sender, _) = self.link.halves();
        sender.finish();
        // Hold the connection until the response is delivered, or the peer has left.
        let tasks = self.node.groups.tasks();
        tasks
            .timeout(PART_TIMEOUT, "admin response", sender.stopped())
            .await;
    }

    async fn send_reports(&mut self, reports: Vec<Report>) -> Result<(), LinkError> {
        if let Some(permit) = &self.permit {
            permit.charge(reports.len() * REPORT_BYTES);
        }
        for mut report in reports {
            let version = self.link.guard().wire_version();
            match &mut report {
                Report::Group(group) => group.restrict_to(version),
                Report::Stream(stream) => stream.restrict_to(version),
                _ => {}
            }
            let message = AdminMessage::Report(report);
            let (sender, _) = self.link.halves();
            if sender.supports(&message) {
                sender.send(&message).await?;
            }
        }
        Ok(())
    }

    /// Authorizes and runs a command, and sends the result.
    async fn run_command(&mut self, request: &Request) -> Result<(), LinkError> {
        let Request { group, command, .. } = *request;
        let groups = self.node.groups.clone();
        let scope = proof_scope(&self.link, group);
        let operators = self.operators.clone();
        let peer = self.link.peer();
        let authorized = || authorize(&groups, operators.as_deref(), peer, &scope, request);
        let mut answer = authorized().await;
        // Only an authorized command may exceed the deadline of the permit.
        if answer.is_ok() && command.is_slow() {
            self.reservation = self.permit.take().and_then(Permit::without_deadline);
        }
        if let (Ok(_), Command::Operate(operation)) = (&answer, command) {
            answer = groups::operate(groups.table(), group, operation)
                .await
                .and(answer);
        }
        let is_accepted = answer.is_ok();
        self.send_answer(request, answer).await?;
        if !is_accepted {
            return Ok(());
        }
        match command {
            Command::Verify | Command::Operate(_) => Ok(()),
            Command::Backup => self.send_backup(group).await,
            Command::Restore => self.restore(request, authorized).await,
        }
    }

    /// Logs and sends the answer to a request.
    async fn send_answer(
        &mut self,
        request: &Request,
        answer: Result<AdminAccepted, OperationRefused>,
    ) -> Result<(), LinkError> {
        let tasks = self.node.groups.tasks();
        let operator = self.link.peer().short();
        let group = self.node.groups.table().name_of(request.group);
        match (request.command, &answer) {
            // A successful `Verify` is a normal part of every `smalti group` command.
            (Command::Verify, Ok(_)) => {}
            (command, Ok(_)) => {
                tracing::info!(%operator, %group, ?command, "admin command accepted");
            }
            (command, Err(reason)) => {
                warn_limited!(tasks, %operator, %group, ?command, %reason, "admin command refused");
            }
        }
        self.link.send(&AdminMessage::Answer(answer)).await
    }

    async fn send_backup(&mut self, group: GroupId) -> Result<(), LinkError> {
        let groups = &self.node.groups;
        // A named operator needs no ticket.
        let keyring = groups
            .table()
            .find(group)
            .map(|it| it.keyring.clone())
            .filter(|_| self.operators.is_none());
        let gate = keyring.and_then(|it| it.gate);
        let peer = self.link.peer();
        let (mut writer, reader) = pipe();
        let take = async move {
            groups::backup(groups.table(), group, &mut writer)
                .await
                .map(drop)
        };
        let (sender, _) = self.link.halves();
        let transfer = async {
            let (taken, sent) = join(
                take,
                send_parts(groups.tasks(), sender, reader, &mut |_| {}),
            )
            .await;
            sent.map(|()| AdminMessage::End(taken))
        };
        // The operator controls how long the download takes, and its ticket may expire.
        let end = while_admitted(gate.as_ref(), &peer, transfer).await;
        let expired = AdminMessage::Answer(Err(OperationRefused::MissingTicket));
        self.link.send(&end.unwrap_or(Ok(expired))?).await
    }

    async fn restore<F: Future<Output = Result<AdminAccepted, OperationRefused>>>(
        &mut self,
        request: &Request,
        authorized: impl Fn() -> F,
    ) -> Result<(), LinkError> {
        let groups = &self.node.groups;
        let (mut writer, reader) = pipe();
        let link = &mut self.link;
        let receive = async move {
            while let Some(part) = recv_part(groups.tasks(), link).await? {
                // The operator controls how long the upload takes, and its ticket may expire.
                authorized().await?;
                // The restore reports why it has stopped to read.
                let _ = writer.write_all(&part).await;
            }
            drop(writer);
            // Abort the restore if the link closes. The operator can no longer learn the result,
            // and may retry the restore on another node.
            link.recv().await?;
            Ok::<_, OperationError>(())
        };
        let restore = async {
            groups::restore(
                groups.table(),
                request.group,
                Backup::read_start(reader).await?,
            )
            .await
        };
        let end = crate::select! {
            restored = restore => restored.map(drop),
            received = receive => match received {
                Err(OperationError::Link(error)) => return Err(error),
                Err(OperationError::Refused(reason)) => {
                    return self.send_answer(request, Err(reason)).await;
                }
                Err(OperationError::Backup(error)) => Err(error),
                Ok(()) | Err(OperationError::Unauthenticated) => return Ok(()),
            },
        };
        if let Err(error) = &end {
            let group = self.node.groups.table().name_of(request.group);
            tracing::warn!(%group, %error, "failed to restore a backup");
        }
        self.link.send(&AdminMessage::End(end)).await
    }
}

/// Checks that `peer` may send the request, and returns this node's proof.
///
/// If the node names operators, the peer must be one of them. Otherwise, the peer must prove the
/// group key, the write key and the tickets.
async fn authorize(
    groups: &Groups,
    operators: Option<&BTreeSet<PeerId>>,
    peer: PeerId,
    scope: &ProofScope,
    request: &Request,
) -> Result<AdminAccepted, OperationRefused> {
    let proof = &request.proof;
    if operators.is_some_and(|named| !named.contains(&peer)) {
        return Err(OperationRefused::NotAnOperator);
    }
    let keyring = groups
        .table()
        .find(request.group)
        .map(|it| it.keyring.clone());
    // Only `forget` applies to a group that the node stores without running it.
    let is_applicable = keyring.is_some() || request.command == Command::Operate(Operation::Forget);
    let required = credentials::writer_requirements(groups.table(), request.group);
    let required = required.filter(|_| is_applicable);
    let required = required.ok_or(OperationRefused::NotAMember)?;
    if operators.is_none() {
        if !proof.proves_group_key(scope, &required.key) {
            return Err(OperationRefused::MissingGroupKey);
        }
        // Admin commands can replace and delete all data, so they require the write key.
        let verifier = required.verifier;
        if verifier.is_some_and(|verifier| !proof.proves_write_key(scope, &verifier)) {
            return Err(OperationRefused::MissingWriteKey);
        }
        let gate = keyring.as_ref().and_then(|it| it.gate.as_ref());
        // Safety: a peer without a ticket could otherwise erase the copy of a stopped member.
        if required.requires_tickets
            && gate.is_none()
            && !mutant!(groups.default_config(), UncheckedTicketAccepted)
        {
            return Err(OperationRefused::CannotCheckTickets);
        }
        let has_tickets = credentials::decide_tickets(groups.tasks(), gate, peer).await;
        if !has_tickets.ok_or(OperationRefused::TicketCheckTimedOut)? {
            return Err(OperationRefused::MissingTicket);
        }
    }
    Ok(AdminAccepted {
        proof: keyring.map(|it| Box::new(MemberProof::new(scope, &it.key, &it.access))),
        requires_tickets: required.requires_tickets,
    })
}
