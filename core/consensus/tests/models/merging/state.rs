//! The model's state: generations and their members.

use std::fmt;

use super::Bounds;

/// The maximum number of generations, including recovered ones.
pub(super) const GENERATIONS: usize = 3;

/// The maximum number of members.
const MEMBERS: usize = 6;

/// The maximum number of positions that a log retains.
const POINTS_MAX: usize = 12;

/// The generation of a failed member.
const NO_GENERATION: u8 = u8::MAX;

/// The rank of a generation: whether it has writes, whether it is established, and its number.
/// Without recoveries, a generation loses to another if and only if the other has a greater rank.
pub(super) type Rank = (bool, bool, u8);

/// The state of a generation at one position of its log.
#[derive(Clone, Copy, Default, Eq, Hash, PartialEq)]
pub(super) struct LogPoint {
    pub(super) established: bool,
    /// The number of commands in the generation's own log.
    pub(super) commands: u8,
    /// The number of voters, including those that have since failed or switched.
    pub(super) voters: u8,
    /// The target of the seal, if the generation is sealed.
    pub(super) sealed: Option<u8>,
}

impl LogPoint {
    pub(super) fn majority(&self) -> usize {
        self.voters as usize / 2 + 1
    }
}

/// The committed log of a generation. It retains the first position, the last position, and the
/// positions that members refer to.
#[derive(Clone, Copy, Default, Eq, Hash, PartialEq)]
pub(super) struct MergingLog {
    points: [LogPoint; POINTS_MAX],
    /// The last position, or 0 if the generation does not exist.
    pub(super) last: u8,
    /// The generation that had lost its majority, from which this one was recovered.
    pub(super) recovered_from: Option<u8>,
    /// The number of commands inherited from that generation.
    pub(super) inherited: u8,
}

impl MergingLog {
    pub(super) fn new(first: LogPoint, recovered_from: Option<u8>) -> Self {
        let mut log = Self {
            recovered_from,
            ..Self::default()
        };
        log.points[0] = first;
        log.push(first);
        log
    }

    pub(super) fn at(&self, point: u8) -> LogPoint {
        self.points[point as usize]
    }

    pub(super) fn newest(&self) -> LogPoint {
        self.at(self.last)
    }

    pub(super) fn majority(&self) -> usize {
        self.newest().majority()
    }

    fn push(&mut self, point: LogPoint) {
        self.last += 1;
        self.points[self.last as usize] = point;
    }

    /// Adds positions to the set `used` so that separate seals stay distinguishable. If the log was
    /// reopened between two sealed positions, one open position between them is added.
    fn separate_seals(&self, mut used: u32) -> u32 {
        let mut after_seal = false;
        let mut open = 0;
        for point in 0..=self.last {
            let is_sealed = self.at(point).sealed.is_some();
            if used >> point & 1 == 0 {
                open = if is_sealed { open } else { 1 << point };
                continue;
            }
            if is_sealed && after_seal {
                used |= open;
            }
            after_seal = is_sealed;
            open = 0;
        }
        used
    }

    /// Drops all positions that are not in `used`. Returns the new number of each position.
    fn keep(&mut self, used: u32) -> [u8; POINTS_MAX] {
        let mut numbers = [0; POINTS_MAX];
        let mut retained = Self {
            recovered_from: self.recovered_from,
            inherited: self.inherited,
            ..Self::default()
        };
        let points = (0..=self.last).filter(|point| used >> point & 1 == 1);
        for (number, point) in (0..).zip(points) {
            numbers[point as usize] = number;
            retained.points[number as usize] = self.at(point);
            retained.last = number;
        }
        *self = retained;
        numbers
    }
}

/// The record of a member's departure from a generation.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(super) struct Departure {
    /// The position of the seal, or 0 if the member has not left under a seal.
    pub(super) seal: u8,
    /// Whether the member has ever left that generation as a voter.
    pub(super) voted: bool,
}

#[derive(Clone, Copy, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(super) struct Member {
    pub(super) generation: u8,
    /// The last position in the member's log.
    pub(super) accepted: u8,
    /// The last position that the member knows to be committed, and has applied.
    pub(super) applied: u8,
    pub(super) votes: bool,
    /// Whether the member's log ends with an uncommitted `Reopened`.
    pub(super) reopens: bool,
    pub(super) departures: [Departure; GENERATIONS],
}

impl Member {
    pub(super) const DEAD: Self = Self {
        generation: NO_GENERATION,
        accepted: 0,
        applied: 0,
        votes: false,
        reopens: false,
        departures: [Departure {
            seal: 0,
            voted: false,
        }; GENERATIONS],
    };

    pub(super) fn is_alive(&self) -> bool {
        self.generation != NO_GENERATION
    }

    /// Moves the member to `generation`, with the log applied up to `point`.
    pub(super) fn enter(&mut self, generation: u8, point: u8, votes: bool) {
        *self = Self {
            generation,
            accepted: point,
            applied: point,
            votes,
            reopens: false,
            departures: self.departures,
        };
    }
}

#[derive(Clone, Copy, Eq, Hash, PartialEq)]
pub(super) struct MergingState {
    pub(super) logs: [MergingLog; GENERATIONS],
    /// The members, which are sorted because they are interchangeable.
    pub(super) members: [Member; MEMBERS],
    /// The remaining budget of events.
    pub(super) left: Bounds,
}

impl MergingState {
    /// Creates independent generations with the given numbers of voters.
    pub(super) fn new(voters: &[u8], left: Bounds) -> Self {
        let mut members = [Member::DEAD; MEMBERS];
        let mut logs = [MergingLog::default(); GENERATIONS];
        let mut free = members.iter_mut();
        for ((id, log), &voters) in (0..).zip(&mut logs).zip(voters) {
            let point = LogPoint {
                voters,
                ..LogPoint::default()
            };
            *log = MergingLog::new(point, None);
            for member in free.by_ref().take(voters as usize) {
                member.enter(id, 1, true);
            }
        }
        Self {
            logs,
            members,
            left,
        }
    }

    pub(super) fn log(&self, generation: u8) -> &MergingLog {
        &self.logs[generation as usize]
    }

    pub(super) fn generations(&self) -> impl Iterator<Item = u8> {
        (0..GENERATIONS as u8).filter(|&id| self.log(id).last > 0)
    }

    pub(super) fn live_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_alive())
    }

    pub(super) fn members_of(&self, generation: u8) -> impl Iterator<Item = &Member> {
        self.live_members()
            .filter(move |member| member.generation == generation)
    }

    pub(super) fn rank(&self, generation: u8, point: u8) -> Rank {
        let point = self.log(generation).at(point);
        (point.commands > 0, point.established, generation)
    }

    pub(super) fn newest_rank(&self, generation: u8) -> Rank {
        self.rank(generation, self.log(generation).last)
    }

    /// Returns how many commands from each generation are included at the given log position.
    fn writes(&self, (generation, point): (u8, u8)) -> [u8; GENERATIONS] {
        let log = self.log(generation);
        let mut writes = [0; GENERATIONS];
        writes[generation as usize] = log.at(point).commands;
        if let Some(parent) = log.recovered_from {
            writes[parent as usize] = log.inherited;
        }
        writes
    }

    /// Returns whether one generation loses to another, each at a position of its log.
    pub(super) fn loses(&self, ours: (u8, u8), theirs: (u8, u8)) -> bool {
        let includes = |one, other| {
            let mut pairs = self.writes(one).into_iter().zip(self.writes(other));
            pairs.all(|(one, other)| one >= other)
        };
        let rank = |(generation, point): (u8, u8)| {
            let log = self.log(generation);
            let epoch = log.recovered_from.is_some();
            (epoch, log.at(point).established, generation)
        };
        match (includes(theirs, ours), includes(ours, theirs)) {
            (true, false) => true,
            (false, true) => false,
            _ => rank(ours) < rank(theirs),
        }
    }

    pub(super) fn has_majority(&self, generation: u8) -> bool {
        let voters = self.members_of(generation).filter(|member| member.votes);
        voters.count() >= self.log(generation).majority()
    }

    /// Returns whether `generation` accepts commands.
    pub(super) fn is_open(&self, generation: u8) -> bool {
        self.has_majority(generation) && self.log(generation).newest().sealed.is_none()
    }

    /// Commits an entry that the members in the set `quorum` have accepted. An uncommitted
    /// `Reopened` is lost.
    pub(super) fn commit(&mut self, generation: u8, quorum: u32, point: LogPoint) {
        let log = &mut self.logs[generation as usize];
        log.push(point);
        for (number, member) in self.members.iter_mut().enumerate() {
            if member.generation != generation {
                continue;
            }
            member.reopens = false;
            if quorum >> number & 1 == 1 {
                member.accepted = log.last;
                // A sole voter learns of the commit immediately.
                if quorum.count_ones() == 1 {
                    member.applied = log.last;
                }
            }
        }
    }

    /// Returns the canonical form, which is equal for states that no later step can distinguish.
    pub(super) fn canonical(mut self) -> Self {
        for id in 0..GENERATIONS {
            if self.logs[id].last > 0 {
                self.compact_log(id as u8);
            }
        }
        self.members.sort_unstable();
        self
    }

    fn compact_log(&mut self, generation: u8) {
        let id = generation as usize;
        if self.members_of(generation).next().is_none() {
            for member in &mut self.members {
                member.departures[id] = Departure::default();
            }
        }
        let mut used = 1 | 1 << self.logs[id].last;
        for member in self.live_members() {
            used |= 1 << member.departures[id].seal;
            if member.generation == generation {
                used |= 1 << member.accepted | 1 << member.applied;
            }
        }
        let used = self.logs[id].separate_seals(used);
        let numbers = self.logs[id].keep(used);
        for member in &mut self.members {
            let seal = &mut member.departures[id].seal;
            *seal = numbers[*seal as usize];
            if member.generation == generation {
                member.accepted = numbers[member.accepted as usize];
                member.applied = numbers[member.applied as usize];
            }
        }
    }
}

impl fmt::Debug for MergingState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for id in self.generations() {
            let separator = if id == 0 { "" } else { "\n  " };
            write!(f, "{separator}generation {id}:")?;
            for point in 1..=self.log(id).last {
                write!(f, " {point}=({:?})", self.log(id).at(point))?;
            }
            for member in self.members_of(id) {
                write!(f, "; {member:?}")?;
            }
        }
        Ok(())
    }
}

impl fmt::Debug for LogPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "commands {}, voters {}", self.commands, self.voters)?;
        if self.established {
            write!(f, ", established")?;
        }
        if let Some(into) = self.sealed {
            write!(f, ", sealed into {into}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.votes { "voter" } else { "learner" };
        write!(f, "{kind} has applied {}", self.applied)?;
        if self.accepted > self.applied {
            write!(f, ", accepted {}", self.accepted)?;
        }
        if self.reopens {
            write!(f, ", accepted a reopening")?;
        }
        Ok(())
    }
}
