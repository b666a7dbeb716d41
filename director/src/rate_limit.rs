//! Implements token buckets, which limit the average rate and the burst size of an action.

use ahash::RandomState;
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

    /// Empties the bucket, so that its next token is available at `until_ns` at the earliest.
    pub fn suspend(&mut self, rate: &Rate, until_ns: u64) {
        self.full_at_ns = self.full_at_ns.max(until_ns + rate.burst_ns - rate.interval_ns);
    }

    /// Cancels an overdraft or a suspension.
    pub fn resume(&mut self, rate: &Rate, now_ns: u64) {
        self.full_at_ns = self.full_at_ns.min(now_ns + rate.burst_ns);
    }

    /// Returns tokens to the bucket.
    pub fn refund(&mut self, rate: &Rate, tokens: u64) {
        self.full_at_ns = self.full_at_ns.saturating_sub(tokens * rate.interval_ns);
    }

    /// Whether a token is available.
    #[inline]
    pub fn has_token(&self, rate: &Rate, now_ns: u64) -> bool {
        self.full_at_ns.max(now_ns) + rate.interval_ns - now_ns <= rate.burst_ns
    }

    /// Whether at least half of the burst is available.
    pub fn is_half_full(&self, rate: &Rate, now_ns: u64) -> bool {
        self.full_at_ns.saturating_sub(now_ns) <= rate.burst_ns / 2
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

    fn prefix_index(&self, addr: &Addr) -> usize {
        let prefix = u128::from_be_bytes(addr.0) >> if addr.is_v4() { 8 } else { 72 };
        self.hasher.hash_one(prefix) as usize % PREFIX_BUCKETS
    }

    /// Checks that the overall bucket and the bucket of the source's prefix each have a token. With `needs_half`, both
    /// must also be at least half full. Callers pass no source for backends, which are few and trusted.
    pub fn check(
        &self,
        source: Option<&Addr>,
        needs_half: bool,
        now_ns: u64,
    ) -> Result<(), BudgetError> {
        let suffices = |bucket: &TokenBucket, rate| {
            bucket.has_token(rate, now_ns) && (!needs_half || bucket.is_half_full(rate, now_ns))
        };
        let prefix = source.and_then(|addr| self.prefixes.get(self.prefix_index(addr)));
        if prefix.is_some_and(|bucket| !suffices(bucket, &self.prefix_rate)) {
            return Err(BudgetError::Prefix);
        }
        suffices(&self.overall, &self.overall_rate).then_some(()).ok_or(BudgetError::Overall)
    }

    /// Takes a token from both buckets, even if they have none.
    pub fn charge(&mut self, source: Option<&Addr>, now_ns: u64) {
        self.overall.charge(&self.overall_rate, now_ns);
        let index = source.map(|addr| self.prefix_index(addr));
        if let Some(bucket) = index.and_then(|index| self.prefixes.get_mut(index)) {
            bucket.charge(&self.prefix_rate, now_ns);
        }
    }

    /// Takes a token from both buckets, or from neither.
    pub fn take(&mut self, source: Option<&Addr>, now_ns: u64) -> Result<(), BudgetError> {
        self.check(source, false, now_ns).map(|()| self.charge(source, now_ns))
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
