//! A limit on concurrent jobs that rises while the CPUs have time to spare.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};
use std::{fs, thread};

/// Runs each job in its own thread, and starts them in order.
///
/// The number of concurrent jobs varies within `range`. It stays at the lower bound on a busy
/// machine, and on a system without `/proc/stat`.
pub fn run<T: Send>(jobs: Vec<T>, range: RangeInclusive<usize>, work: impl Fn(T) + Sync) {
    let mut limit = Limit {
        jobs: *range.start(),
        range,
        ticks: Ticks::read(),
    };
    let mut adjusted = Instant::now();
    let work = &work;
    thread::scope(|scope| {
        let mut running = Vec::new();
        for job in jobs {
            running.push(scope.spawn(move || work(job)));
            while running.len() >= limit.jobs.max(1) {
                thread::sleep(POLL_INTERVAL);
                running.retain(|thread| !thread.is_finished());
                if adjusted.elapsed() >= ADJUST_INTERVAL {
                    limit.adjust(Ticks::read());
                    adjusted = Instant::now();
                }
            }
        }
    });
}

struct Limit {
    jobs: usize,
    range: RangeInclusive<usize>,
    /// The counters at the last adjustment.
    ticks: Ticks,
}

impl Limit {
    fn adjust(&mut self, ticks: Ticks) {
        let spare = ticks.spare.saturating_sub(self.ticks.spare);
        let total = ticks.total.saturating_sub(self.ticks.total);
        let jobs = if 100 * spare > SPARE_PERCENT * total {
            self.jobs + 1
        } else {
            self.jobs.saturating_sub(1)
        };
        self.jobs = jobs.clamp(*self.range.start(), *self.range.end());
        self.ticks = ticks;
    }
}

/// The time of all CPUs since boot.
#[derive(Clone, Copy, Default)]
struct Ticks {
    /// The time that was idle or spent at low priority, which a new job could have had.
    spare: u64,
    total: u64,
}

impl Ticks {
    fn read() -> Self {
        Self::parse(&fs::read_to_string("/proc/stat").unwrap_or_default())
    }

    fn parse(stat: &str) -> Self {
        // The later fields count time that the hypervisor took, or that is already included.
        let fields = stat.split_whitespace().skip(1).take(7);
        let fields: Vec<u64> = fields.map_while(|field| field.parse().ok()).collect();
        match fields[..] {
            [_user, nice, _system, idle, ..] => Self {
                spare: nice + idle,
                total: fields.iter().sum(),
            },
            _ => Self::default(),
        }
    }
}

/// The share of CPU time to leave spare, so that the nodes under test do not miss heartbeats.
const SPARE_PERCENT: u64 = 15;
const ADJUST_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn limit_follows_spare_time_within_its_range() {
        let mut limit = Limit {
            jobs: 2,
            range: 2..=4,
            ticks: Ticks::default(),
        };
        for (stat, expected) in [
            ("cpu 0 0 0 100 0 0 0 0", 3),
            ("cpu 0 100 0 100 0 0 0 0", 4),
            ("cpu 0 100 0 200 0 0 0 0", 4),
            ("cpu 60 100 35 205 0 0 0 0", 3),
            ("", 2),
            ("", 2),
        ] {
            limit.adjust(Ticks::parse(stat));
            assert_eq!(limit.jobs, expected, "{stat}");
        }
    }

    #[test]
    fn every_job_runs_within_the_limit() {
        let running = AtomicUsize::new(0);
        let sum = AtomicUsize::new(0);
        run((1..=10).collect(), 3..=3, |job: usize| {
            assert!(running.fetch_add(1, Ordering::SeqCst) < 3);
            thread::sleep(3 * POLL_INTERVAL);
            sum.fetch_add(job, Ordering::SeqCst);
            running.fetch_sub(1, Ordering::SeqCst);
        });
        assert_eq!(sum.into_inner(), 55);
    }
}
