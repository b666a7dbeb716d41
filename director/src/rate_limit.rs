//! Implements token buckets, which limit the average rate and the burst size of an action.
//!
//! The budgets in this module limit queries, which a director sends to the other directors when a packet's session is
//! unknown.

use ahash::RandomState;
use holdfast_schema::cluster::ListenerId;
use holdfast_schema::flow::Addr;

/// A rate and a burst size, stored as durations for the generic cell rate algorithm (ITU-T I.371).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rate {
    interval_ns: u64,
    burst_ns: u64,
}

impl Rate {
    /// An average of `per_second` tokens per second, with bursts of up to `burst`. Both are raised to at least 1.
    pub fn new(per_second: u32, burst: u32) -> Rate {
        let interval_ns = 1_000_000_000 / u64::from(per_second.max(1));
        Rate { interval_ns, burst_ns: interval_ns * u64::from(burst.max(1)) }
    }
}

/// A token bucket, stored as the time at which it will be full again. It takes only eight bytes, so a large array of
/// buckets is cheap.
#[derive(Clone, Copy, Debug, Default)]
pub struct TokenBucket {
    full_at_ns: u64,
}

impl TokenBucket {
    /// Takes tokens even if they are not available. The overdraft is limited to one burst.
    pub fn overdraw(&mut self, rate: &Rate, tokens: u64, now_ns: u64) {
        let full_at_ns = self.full_at_ns.max(now_ns) + tokens * rate.interval_ns;
        self.full_at_ns = full_at_ns.min(now_ns + 2 * rate.burst_ns);
    }

    /// Returns tokens to the bucket.
    pub fn refund(&mut self, rate: &Rate, tokens: u64) {
        self.full_at_ns = self.full_at_ns.saturating_sub(tokens * rate.interval_ns);
    }

    /// Empties the bucket, so that its next token is available at `until_ns` at the earliest.
    pub fn suspend(&mut self, rate: &Rate, until_ns: u64) {
        self.full_at_ns = self.full_at_ns.max(until_ns + rate.burst_ns - rate.interval_ns);
    }

    /// Cancels an overdraft or a suspension.
    pub fn resume(&mut self, rate: &Rate, now_ns: u64) {
        self.full_at_ns = self.full_at_ns.min(now_ns + rate.burst_ns);
    }

    /// Whether a token is available.
    #[inline]
    pub fn has_token(&self, rate: &Rate, now_ns: u64) -> bool {
        self.full_at_ns.max(now_ns) + rate.interval_ns - now_ns <= rate.burst_ns
    }

    /// Takes a token even if none is available.
    #[inline]
    fn charge(&mut self, rate: &Rate, now_ns: u64) {
        self.full_at_ns = self.full_at_ns.max(now_ns) + rate.interval_ns;
    }

    /// Takes a token if there is one.
    #[inline]
    pub fn take(&mut self, rate: &Rate, now_ns: u64) -> bool {
        let available = self.has_token(rate, now_ns);
        if available {
            self.charge(rate, now_ns);
        }
        available
    }
}

/// The reason why a query is not allowed at the moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BudgetError {
    /// The whole budget is used up.
    Overall,
    /// The source's prefix has used up its share.
    Prefix,
}

/// The number of prefix buckets. Prefixes that hash to the same bucket share its tokens.
const PREFIX_BUCKETS: usize = 4096;

/// The query budget: one overall bucket, and one bucket per source prefix (/24, or /56 in IPv6).
#[derive(Debug)]
pub struct PrefixBudget {
    overall_rate: Rate,
    prefix_rate: Rate,
    overall: TokenBucket,
    prefixes: Box<[TokenBucket; PREFIX_BUCKETS]>,
    hasher: RandomState,
}

impl PrefixBudget {
    /// Creates a budget with full buckets.
    pub fn new(overall_rate: Rate, prefix_rate: Rate, hasher: RandomState) -> PrefixBudget {
        PrefixBudget {
            overall_rate,
            prefix_rate,
            overall: TokenBucket::default(),
            prefixes: Box::new([TokenBucket::default(); PREFIX_BUCKETS]),
            hasher,
        }
    }

    /// Whether at least half of the overall burst is still available.
    pub fn is_half_full(&self, now_ns: u64) -> bool {
        self.overall.full_at_ns.saturating_sub(now_ns) <= self.overall_rate.burst_ns / 2
    }

    /// Whether at least half of the overall burst, and of the burst of the source's prefix, is still available.
    pub fn is_half_full_for(&self, source: &Addr, now_ns: u64) -> bool {
        let has_half = |bucket: &TokenBucket| {
            bucket.full_at_ns.saturating_sub(now_ns) <= self.prefix_rate.burst_ns / 2
        };
        self.is_half_full(now_ns)
            && self.prefixes.get(self.prefix_index(source)).is_some_and(has_half)
    }

    /// Returns the tokens that one call of [`Self::take`] took.
    pub fn refund(&mut self, source: Option<&Addr>) {
        self.overall.refund(&self.overall_rate, 1);
        let index = source.map(|addr| self.prefix_index(addr));
        if let Some(bucket) = index.and_then(|index| self.prefixes.get_mut(index)) {
            bucket.refund(&self.prefix_rate, 1);
        }
    }

    fn prefix_index(&self, addr: &Addr) -> usize {
        let prefix = u128::from_be_bytes(addr.0) >> if addr.is_v4() { 8 } else { 72 };
        self.hasher.hash_one(prefix) as usize % PREFIX_BUCKETS
    }

    /// Takes a token from both the overall bucket and the bucket of the source's prefix, or from neither. If `source`
    /// is `None`, only the overall bucket applies. Callers pass `None` for packets from backends. Backends are few and
    /// trusted, and their replies cause a burst of queries when this director takes over another director's local
    /// address.
    pub fn take(&mut self, source: Option<&Addr>, now_ns: u64) -> Result<(), BudgetError> {
        let prefix = source
            .map(|addr| self.prefix_index(addr))
            .and_then(|index| self.prefixes.get_mut(index));
        if let Some(bucket) = &prefix
            && !bucket.has_token(&self.prefix_rate, now_ns)
        {
            return Err(BudgetError::Prefix);
        }
        if !self.overall.take(&self.overall_rate, now_ns) {
            return Err(BudgetError::Overall);
        }
        if let Some(bucket) = prefix {
            bucket.charge(&self.prefix_rate, now_ns);
        }
        Ok(())
    }
}

/// The number of listener buckets. Listeners that hash to the same bucket share its tokens.
const LISTENER_BUCKETS: usize = 1024;

/// Each query that finds a session returns this many tokens to the listener's bucket.
const FOUND_CREDIT: u64 = 16;

/// A per-listener limit on those queries about UDP flows that find no session.
///
/// After a change in the cluster, an unknown datagram may belong to a session that another director has not replicated
/// yet. On a listener such as DNS nearly all datagrams start new flows, and a query for each of them would overload the
/// cluster. So a query costs a token only if it finds no session. A listener whose flows are found keeps querying. A
/// listener whose flows are new soon stops querying, without affecting other listeners.
#[derive(Debug)]
pub struct UdpQueryBudget {
    rate: Rate,
    listeners: Box<[TokenBucket; LISTENER_BUCKETS]>,
}

impl UdpQueryBudget {
    /// Creates a budget with full buckets.
    pub fn new(rate: Rate) -> UdpQueryBudget {
        UdpQueryBudget { rate, listeners: Box::new([TokenBucket::default(); LISTENER_BUCKETS]) }
    }

    /// Whether the listener's budget allows another query.
    pub fn allows(&self, listener: ListenerId, now_ns: u64) -> bool {
        let bucket = self.listeners.get(listener.0 as usize % LISTENER_BUCKETS);
        bucket.is_some_and(|bucket| bucket.has_token(&self.rate, now_ns))
    }

    /// Records the outcome of a query. Queries are charged only when they finish, so they can overdraw the bucket. The
    /// overdraft is limited to one burst.
    pub fn record(&mut self, listener: ListenerId, found: bool, now_ns: u64) {
        let Some(bucket) = self.listeners.get_mut(listener.0 as usize % LISTENER_BUCKETS) else {
            return;
        };
        if found {
            bucket.refund(&self.rate, FOUND_CREDIT);
        } else {
            bucket.overdraw(&self.rate, 1, now_ns);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_allows_burst_then_limits_rate() {
        let rate = Rate::new(1000, 3);
        let mut bucket = TokenBucket::default();
        let start = 5_000_000_000;
        let taken =
            |bucket: &mut TokenBucket, now| (0..10).filter(|_| bucket.take(&rate, now)).count();
        assert_eq!(taken(&mut bucket, start), 3);
        assert_eq!(taken(&mut bucket, start + 999_999), 0);
        assert_eq!(taken(&mut bucket, start + 1_000_000), 1);
        assert_eq!(taken(&mut bucket, start + 60_000_000_000), 3);
    }

    #[test]
    fn one_prefix_cannot_exhaust_the_budget() {
        let hasher = RandomState::with_seeds(1, 2, 3, 4);
        let mut budget = PrefixBudget::new(Rate::new(10, 10), Rate::new(4, 4), hasher);
        for host in 0..4 {
            assert_eq!(budget.take(Some(&Addr::from_v4_octets([192, 0, 2, host])), 0), Ok(()));
        }
        assert_eq!(
            budget.take(Some(&Addr::from_v4_octets([192, 0, 2, 200])), 0),
            Err(BudgetError::Prefix)
        );
        for host in 0..4 {
            assert_eq!(budget.take(Some(&Addr::from_v4_octets([198, 51, 100, host])), 0), Ok(()));
        }
        assert_eq!(budget.take(None, 0), Ok(()));
        assert_eq!(budget.take(None, 0), Ok(()));
        assert_eq!(budget.take(None, 0), Err(BudgetError::Overall));
        assert_eq!(
            budget.take(Some(&Addr::from_v4_octets([203, 0, 113, 1])), 0),
            Err(BudgetError::Overall)
        );
    }
}
