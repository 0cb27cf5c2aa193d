//! The decider of a script's members, on a node of its own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smalti_base::Machine;
use smalti_base::id::GroupId;
use smalti_base::time::Instant;
use smalti_consensus::creation::{Decider, Speaker};
use smalti_consensus::{Input, Standing, Statement, Verdict, creation};

use super::{Carried, Cluster, Detail};
use crate::names::{Names, node, peer};
use crate::words::number;

#[derive(Default)]
pub(super) struct Deciding {
    decider: Option<Decider>,
    /// What each member has stated last, and how often on its present link.
    stated: BTreeMap<u8, (Option<Box<Statement>>, u64)>,
    /// Numbers the links.
    links: u64,
    linked: BTreeMap<u8, u64>,
    /// Members that the decider does not hear, nor they it.
    apart: BTreeSet<u8>,
    /// Members that do not hear the decider.
    deaf: BTreeSet<u8>,
    /// Answers on their way.
    answers: VecDeque<(u8, Option<Verdict>)>,
}

impl Deciding {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let (at, _) = self.decider.as_ref()?.poll_timeout()?;
        Some(at)
    }

    fn is_linked(&self, id: u8) -> bool {
        self.decider.is_some() && !self.apart.contains(&id)
    }
}

impl Cluster {
    /// `start`: one that nobody has known before; `restart`: one that has lost its memory; `crash`; `apart`: members that have no
    /// connection to it; `deaf`: members that do not get its answers; `heal`.
    pub(super) fn command_decider(&mut self, words: &[&str]) -> Carried {
        let (what, rest) = words.split_first().ok_or("what?")?;
        let members: Vec<u8> = rest
            .iter()
            .map(|word| number(word))
            .collect::<Result<_, _>>()?;
        match *what {
            "start" | "restart" => {
                let is_known = *what == "restart";
                let decider = Decider::new(self.now, is_known, false);
                #[cfg(feature = "testing")]
                let decider = decider.breaking(self.config.mutant);
                self.deciding.decider = Some(decider);
                self.link_all();
            }
            "crash" => {
                self.deciding.decider = None;
                let all: Vec<u8> = self.nodes.keys().copied().collect();
                self.unlink(&all);
            }
            "apart" => {
                self.unlink(&members);
                self.deciding.apart.extend(members);
            }
            "deaf" => self.deciding.deaf.extend(members),
            "heal" => {
                self.deciding.deaf.clear();
                self.deciding.apart.clear();
                self.link_all();
            }
            _ => return Err(format!("a decider does not {what}")),
        }
        self.hand_over_answers()
    }

    /// A member says where it stands.
    pub(super) fn states(&mut self, id: u8, statement: Option<Box<Statement>>) {
        let names = &mut self.names;
        let line = match &statement {
            Some(statement) => format!("  n{id} to decider: {}", shown(names, statement)),
            None => format!("  n{id} to decider: nothing"),
        };
        self.line(Detail::All, &line);
        let stated = self.deciding.stated.entry(id).or_default();
        stated.0 = statement;
        self.say(id);
    }

    /// The member has crashed.
    pub(super) fn forget_link(&mut self, id: u8) {
        self.unlink(&[id]);
        self.deciding.stated.remove(&id);
        self.deciding.answers.retain(|(to, _)| *to != id);
    }

    fn link_all(&mut self) {
        let all: Vec<u8> = self.deciding.stated.keys().copied().collect();
        for id in all {
            if self.deciding.is_linked(id) && !self.deciding.linked.contains_key(&id) {
                if let Some((_, count)) = self.deciding.stated.get_mut(&id) {
                    *count = 0;
                }
                self.say(id);
            }
        }
    }

    fn unlink(&mut self, members: &[u8]) {
        for id in members {
            if let Some(link) = self.deciding.linked.remove(id) {
                let speaker = Speaker {
                    peer: peer(*id),
                    link,
                };
                self.tell_decider(creation::Input::Closed(speaker));
                self.deciding.answers.push_back((*id, None));
            }
        }
    }

    fn say(&mut self, id: u8) {
        if !self.deciding.is_linked(id) {
            return;
        }
        let links = &mut self.deciding.links;
        let link = *self.deciding.linked.entry(id).or_insert_with(|| {
            *links += 1;
            *links
        });
        let Some((statement, count)) = self.deciding.stated.get_mut(&id) else {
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
        if let Some(decider) = &mut self.deciding.decider {
            decider.handle(self.now, input);
            self.drain_decider();
        }
    }

    pub(super) fn decider_due(&mut self) {
        if let Some(decider) = &mut self.deciding.decider {
            decider.handle_timeout(self.now);
            self.drain_decider();
        }
    }

    fn drain_decider(&mut self) {
        let deciding = &mut self.deciding;
        while let Some(output) = deciding.decider.as_mut().and_then(Machine::poll_output) {
            if let creation::Output::Answer(speaker, _, answer) = output {
                let to = node(&speaker.peer);
                let is_latest = deciding
                    .stated
                    .get(&to)
                    .is_some_and(|it| it.1 == answer.heard);
                if is_latest && !deciding.deaf.contains(&to) {
                    deciding.answers.push_back((to, Some(answer.verdict)));
                }
            }
        }
    }

    pub(super) fn hand_over_answers(&mut self) -> Carried {
        while let Some((id, verdict)) = self.deciding.answers.pop_front() {
            if !self.is_up(id) {
                continue;
            }
            let line = format!(
                "  decider to n{id}: {}",
                told(&mut self.names, verdict.as_ref())
            );
            self.line(Detail::All, &line);
            self.input(id, [Input::Decided(verdict)])?;
        }
        Ok(())
    }
}

fn shown(names: &mut Names, statement: &Statement) -> String {
    let mut text = match &statement.standing {
        Standing::Candidate(None) => "looks for the group".to_owned(),
        Standing::Candidate(Some(charter)) => {
            format!("proposes {}", names.members(&charter.voters))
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
