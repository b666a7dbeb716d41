//! Models how a disk writes its backlog in batches. The store's writer covers all waiting jobs with one
//! sync, whose duration is fixed when it begins. Jobs that queue behind a slow disk therefore complete quickly once
//! the disk is fast again.

/// The maximum number of jobs that share one sync, as in the store's `raft/writer.rs`.
const MAX_JOBS: u32 = 64;

/// The state of the batch that was started or scheduled last.
#[derive(Default)]
pub struct WriteBatches {
    begins_us: u64,
    ends_us: u64,
    jobs: u32,
}

impl WriteBatches {
    /// Resumes a stalled disk.
    pub fn resume(&mut self, now_us: u64) {
        *self = WriteBatches { begins_us: now_us, ends_us: now_us + 1, jobs: 0 };
    }

    /// Returns the time at which a job submitted now completes, in microseconds. `duration_us` is the time that the job
    /// would take on an idle disk.
    pub fn done_at(&mut self, now_us: u64, duration_us: u64) -> u64 {
        if self.ends_us <= now_us {
            return now_us + duration_us;
        }
        if self.begins_us <= now_us || self.jobs == MAX_JOBS {
            *self = WriteBatches {
                begins_us: self.ends_us,
                ends_us: self.ends_us + duration_us,
                jobs: 0,
            };
        }
        self.jobs += 1;
        self.ends_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_jobs_share_syncs_in_consecutive_batches() {
        let mut batches = WriteBatches::default();
        assert_eq!(
            (batches.done_at(5, 10), batches.done_at(6, 100)),
            (15, 106),
            "an idle disk does not batch"
        );
        batches.resume(1_000);
        let done: Vec<u64> = (0..=MAX_JOBS).map(|_| batches.done_at(1_000, 100)).collect();
        assert!(done[..64].iter().all(|at| *at == 1_101) && done[64] == 1_201, "{done:?}");
        assert_eq!(batches.done_at(1_050, 7), 1_201, "a job joins a pending batch");
        assert_eq!(batches.done_at(1_150, 7), 1_208, "a job cannot join a running batch");
        assert_eq!(batches.done_at(1_208, 7), 1_215);
    }

    #[test]
    fn slow_disk_catches_up_soon_after_recovery() {
        let mut batches = WriteBatches::default();
        batches.resume(0);
        // Submit more jobs than the disk could write one by one.
        for at_us in (0..10_000_000).step_by(20_000) {
            let done_us = batches.done_at(at_us, 100_000);
            assert!(done_us <= at_us + 200_001, "{at_us}: {done_us}");
        }
        assert_eq!(batches.done_at(10_300_000, 50), 10_300_050);
    }
}
