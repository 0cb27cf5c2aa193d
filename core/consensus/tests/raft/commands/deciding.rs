//! The decider of a script's members, on a node of its own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smalti_base::Machine;
use smalti_base::id::GroupId;
use smalti_base::time::Instant;
use smalti_consensus::creation::{Decider, Speaker};
use smalti_consensus::testing::{node_of, peer};
use smalti_consensus::{Input, Standing, Statement, Verdict, creation};

use super::{Carried, Detail, Interpreter, Trace};
use crate::names::{Names, name};
use crate::words::numbers;

#[derive(Default)]
pub(super) struct Deciding {
    /// The time of the current step.
    pub(super) now: Instant,
    decider: Option<Decider>,
    /// What each member has stated last, and how often on its present link.
    stated: BTreeMap<usize, (Option<Box<Statement>>, u64)>,
    /// Numbers the links.
    links: u64,
    linked: BTreeMap<usize, u64>,
    /// Members that the decider does not hear, nor they it.
    apart: BTreeSet<usize>,
    /// Members that do not hear the decider.
    deaf: BTreeSet<usize>,
    /// Answers on their way.
    answers: VecDeque<(usize, Option<Verdict>)>,
}

impl Interpreter {
    /// Runs a command for the bootstrap coordinator. `start` starts a new coordinator, and
    /// `restart` a known one that has lost its state. `apart` disconnects members from the
    /// coordinator, `deaf` drops its answers to members, and `heal` undoes both.
    pub(super) fn command_decider(&mut self, words: &[&str]) -> Carried {
        let (what, rest) = words.split_first().ok_or("what?")?;
        let (members, running) = (numbers(rest)?, self.cluster.running());
        let deciding = &mut self.cluster.hooks.deciding;
        deciding.now = self.cluster.now;
        match *what {
            "start" | "restart" => {
                let is_known = *what == "restart";
                let decider = Decider::new(deciding.now, is_known, false);
                let decider = decider.breaking(self.config.mutant);
                deciding.decider = Some(decider);
                deciding.link_all();
            }
            "crash" => {
                deciding.decider = None;
                deciding.unlink(&running);
            }
            "apart" => {
                deciding.unlink(&members);
                deciding.apart.extend(members);
            }
            "deaf" => deciding.deaf.extend(members),
            "heal" => {
                deciding.deaf.clear();
                deciding.apart.clear();
                deciding.link_all();
            }
            _ => return Err(format!("a decider does not {what}")),
        }
        self.cluster.poll_hooks();
        Ok(())
    }
}

impl Trace {
    /// Sends the statement of a member to the bootstrap coordinator.
    pub(super) fn states(&mut self, id: usize, statement: Option<Box<Statement>>) {
        let text = match &statement {
            Some(statement) => shown(&mut self.names, statement),
            None => "nothing".to_owned(),
        };
        self.line(Detail::All, &format!("  {} to decider: {text}", name(id)));
        self.deciding.stated.entry(id).or_default().0 = statement;
        self.deciding.say(id);
    }

    /// Returns the next answer of the bootstrap coordinator, with its recipient.
    pub(super) fn next_answer(&mut self) -> Option<(usize, Input)> {
        let (id, verdict) = self.deciding.answers.pop_front()?;
        let text = told(&mut self.names, verdict.as_ref());
        self.line(Detail::All, &format!("  decider to {}: {text}", name(id)));
        Some((id, Input::Decided(verdict)))
    }
}

impl Deciding {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let (at, _) = self.decider.as_ref()?.poll_timeout()?;
        Some(at)
    }

    /// Closes the link of a member that has crashed.
    pub(super) fn forget(&mut self, now: Instant, id: usize) {
        self.now = now;
        self.unlink(&[id]);
        self.stated.remove(&id);
        self.answers.retain(|(to, _)| *to != id);
    }

    fn is_linked(&self, id: usize) -> bool {
        self.decider.is_some() && !self.apart.contains(&id)
    }

    fn link_all(&mut self) {
        let all: Vec<usize> = self.stated.keys().copied().collect();
        for id in all {
            if self.is_linked(id) && !self.linked.contains_key(&id) {
                if let Some((_, count)) = self.stated.get_mut(&id) {
                    *count = 0;
                }
                self.say(id);
            }
        }
    }

    fn unlink(&mut self, members: &[usize]) {
        for id in members {
            if let Some(link) = self.linked.remove(id) {
                let speaker = Speaker {
                    peer: peer(*id),
                    link,
                };
                self.tell_decider(creation::Input::Closed(speaker));
                self.answers.push_back((*id, None));
            }
        }
    }

    fn say(&mut self, id: usize) {
        if !self.is_linked(id) {
            return;
        }
        let links = &mut self.links;
        let link = *self.linked.entry(id).or_insert_with(|| {
            *links += 1;
            *links
        });
        let Some((statement, count)) = self.stated.get_mut(&id) else {
            return;
        };
        *count = if statement.is_some() { *count + 1 } else { 0 };
        let speaker = Speaker {
            peer: peer(id),
            link,
        };
        let said = creation::Input::Said(speaker, GroupId::named("scripts"), statement.clone());
        self.tell_decider(said);
    }

    fn tell_decider(&mut self, input: creation::Input) {
        if let Some(decider) = &mut self.decider {
            decider.handle(self.now, input);
            self.drain_decider();
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if let Some(decider) = &mut self.decider {
            decider.handle_timeout(now);
            self.drain_decider();
        }
    }

    fn drain_decider(&mut self) {
        while let Some(output) = self.decider.as_mut().and_then(Machine::poll_output) {
            if let creation::Output::Answer(speaker, _, answer) = output {
                let to = node_of(&speaker.peer);
                let is_latest = self.stated.get(&to).is_some_and(|it| it.1 == answer.heard);
                if is_latest && !self.deaf.contains(&to) {
                    self.answers.push_back((to, Some(answer.verdict)));
                }
            }
        }
    }
}

fn shown(names: &mut Names, statement: &Statement) -> String {
    let mut text = match &statement.standing {
        Standing::Candidate(None) => "looks for the group".to_owned(),
        Standing::Candidate(Some(genesis)) => {
            format!("proposes {}", names.members(&genesis.voters))
        }
        Standing::Voter(report) => {
            let what = if report.is_leader {
                "leads"
            } else {
                "votes in"
            };
            let of = names.generation(Some(&report.generation));
            format!("{what} {of}: {}", names.members(&report.voters))
        }
        Standing::Learner(generation) => {
            format!("learns from {}", names.generation(Some(generation)))
        }
        Standing::Gone => "is gone".to_owned(),
        Standing::Keeper => "has kept the state".to_owned(),
    };
    if !statement.over.is_empty() {
        text += &format!(", {} earlier incarnations are over", statement.over.len());
    }
    text
}

fn told(names: &mut Names, verdict: Option<&Verdict>) -> String {
    match verdict {
        None => "no connection".to_owned(),
        Some(Verdict::Created(created)) => {
            let of = names.generation(Some(&created.generation));
            format!("{of} exists: {}", names.members(&created.voters))
        }
        Some(Verdict::Nothing) => "it does not exist".to_owned(),
        Some(Verdict::Kept) => "readers have kept it".to_owned(),
        Some(Verdict::Listening(time)) => format!("listens for {time:?}"),
        Some(Verdict::NotDurable) => "has no disk".to_owned(),
    }
}
