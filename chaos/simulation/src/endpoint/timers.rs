//! Implements the retransmission timer (RFC 6298, without the measurement of round trips).

/// The action to take after checking the timer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Expiry {
    /// The timer has not expired.
    NotDue,
    /// Send again.
    Retransmit,
    /// There was no answer for too long.
    GiveUp,
}

/// A timer that doubles its interval at each expiry and gives up after a fixed total time.
#[derive(Clone, Debug)]
pub(super) struct Retransmission {
    first_us: u64,
    max_us: u64,
    give_up_us: u64,
    interval_us: u64,
    since_us: u64,
    deadline_us: Option<u64>,
}

impl Retransmission {
    pub(super) fn new(first_us: u64, max_us: u64, give_up_us: u64) -> Retransmission {
        let (interval_us, since_us) = (first_us, 0);
        Retransmission { first_us, max_us, give_up_us, interval_us, since_us, deadline_us: None }
    }

    /// The time at which the timer expires, if it is running.
    pub(super) fn deadline_us(&self) -> Option<u64> {
        self.deadline_us
    }

    /// Starts the timer unless it is already running.
    pub(super) fn start(&mut self, now_us: u64) {
        if self.deadline_us.is_none() {
            self.interval_us = self.first_us;
            self.since_us = now_us;
            self.deadline_us = Some(now_us + self.interval_us);
        }
    }

    /// Handles an acknowledgement: restarts the timer if data is still outstanding, and otherwise stops it.
    pub(super) fn progress(&mut self, now_us: u64, outstanding: bool) {
        self.deadline_us = None;
        if outstanding {
            self.start(now_us);
        }
    }

    /// Checks for expiry. The timer restarts if the result is [`Expiry::Retransmit`].
    pub(super) fn expire(&mut self, now_us: u64) -> Expiry {
        match self.deadline_us {
            Some(deadline_us) if deadline_us <= now_us => {}
            _ => return Expiry::NotDue,
        }
        if now_us - self.since_us >= self.give_up_us {
            self.deadline_us = None;
            return Expiry::GiveUp;
        }
        self.interval_us = (self.interval_us * 2).min(self.max_us);
        // Shorten the last interval so that it ends when the timer gives up.
        let bound_us = self.since_us + self.give_up_us;
        self.deadline_us = Some((now_us + self.interval_us).min(bound_us));
        Expiry::Retransmit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_doubles_its_interval_until_it_gives_up() {
        let mut timer = Retransmission::new(100, 500, 2_000);
        timer.start(1_000);
        timer.start(1_050); // This call has no effect, because the timer is already running.
        let mut sent = Vec::new();
        let mut now = 1_000;
        loop {
            now += 1;
            match timer.expire(now) {
                Expiry::NotDue => {}
                Expiry::Retransmit => sent.push(now - 1_000),
                Expiry::GiveUp => break,
            }
        }
        assert_eq!(sent, [100, 300, 700, 1_200, 1_700]);
        assert_eq!(now, 3_000);
        assert_eq!(timer.deadline_us(), None);
    }

    #[test]
    fn acknowledgement_resets_backoff() {
        let mut timer = Retransmission::new(100, 500, 2_000);
        timer.start(0);
        assert_eq!(timer.expire(100), Expiry::Retransmit);
        assert_eq!(timer.deadline_us(), Some(300));
        timer.progress(150, true);
        assert_eq!(timer.deadline_us(), Some(250));
        timer.progress(160, false);
        assert_eq!(timer.expire(10_000), Expiry::NotDue);
    }
}
