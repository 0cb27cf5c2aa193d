//! When a peer that says nothing is taken for gone.
//!
//! After two and a half times the longest silence of the last minute or two: on a busy machine, or over a bad link, nodes are heard less
//! regularly, and are waited for longer. Chen, Toueg and Aguilera (2002), *On the Quality of Service of Failure Detectors*, show what such a
//! margin trades: the time to detect a crash for false alarms.

use smalti_base::time::{Duration, Instant};

use super::config::Config;

/// For how long the longest silence is remembered at least.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// The silences of one peer.
#[derive(Debug)]
pub(super) struct Silence {
    is_heard: bool,
    /// The longest one since then, and in the time before.
    longest: [Duration; 2],
    since: Instant,
    patience: Duration,
}

impl Silence {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            is_heard: true,
            longest: [Duration::ZERO; 2],
            since: now,
            patience: Duration::ZERO,
        }
    }

    pub(super) const fn is_heard(&self) -> bool {
        self.is_heard
    }

    /// When a peer that was heard last at `heard_at` is taken for gone.
    pub(super) fn due_at(&self, heard_at: Instant) -> Instant {
        match self.is_heard {
            true if !self.patience.is_zero() => heard_at + self.patience,
            _ => Instant::FAR_FUTURE,
        }
    }

    /// The peer is heard after a silence of this length. Whether it was taken for gone.
    pub(super) fn ended(&mut self, now: Instant, silence: Duration, config: &Config) -> bool {
        if now.since(self.since) >= REMEMBERED_FOR {
            self.longest = [Duration::ZERO, self.longest[0]];
            self.since = now;
        }
        self.longest[0] = self.longest[0].max(silence);
        let usual = config.heartbeat_interval + config.heartbeat_jitter;
        let longest = usual.max(self.longest[0]).max(self.longest[1]);
        // Before the link is given up, and not between two pings that come as they should.
        let latest = (config.silence() / 2).max(usual * 2);
        self.patience = (longest * 5 / 2).min(latest);
        !std::mem::replace(&mut self.is_heard, true)
    }

    /// Whether the peer is to be taken for gone from now on.
    pub(super) fn begins(&mut self, now: Instant, heard_at: Instant) -> bool {
        let is_due = self.due_at(heard_at) <= now;
        if is_due {
            self.is_heard = false;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_peer_is_waited_for_as_long_as_it_was_silent_before_and_half_as_long_again_and_more() {
        let config = Config {
            heartbeat_jitter: Duration::ZERO,
            ..Config::default()
        };
        let (mut silence, mut now) = (Silence::new(Instant::ZERO), Instant::ZERO);
        // Each with the time after which the peer is missed from then on.
        let heard = [
            (ms(200), ms(625)),
            (ms(400), ms(1_000)),
            (ms(200), ms(1_000)),
        ];
        for (after, missed) in heard {
            now += after;
            assert!(!silence.ended(now, after, &config));
            assert!(!silence.begins(now + missed - ms(1), now));
            assert_eq!(silence.due_at(now), now + missed);
        }
        assert!(silence.begins(now + ms(1_000), now));
        assert!(!silence.begins(now + ms(1_001), now), "it is told once");
        assert!(!silence.is_heard());
        // It was no crash, and is not taken for one so soon again.
        now += ms(1_500);
        assert!(silence.ended(now, ms(1_500), &config));
        assert_eq!(silence.due_at(now), now + ms(2_500));
        // Silences of long ago count no more.
        for _ in 0..2 {
            now += REMEMBERED_FOR;
            silence.ended(now, ms(200), &config);
        }
        assert_eq!(silence.due_at(now), now + ms(625));
    }
}
