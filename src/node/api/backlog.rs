//! What waits to be fetched by somebody who may be slow, or away.

use std::collections::VecDeque;

use parking_lot::Mutex;

/// Things in the order in which they came. Nobody who adds one waits: when there are too many, the
/// oldest goes.
#[derive(Debug)]
pub struct Backlog<T> {
    max: usize,
    waiting: Mutex<Waiting<T>>,
}

#[derive(Debug)]
struct Waiting<T> {
    all: VecDeque<T>,
    lost: u64,
}

impl<T> Backlog<T> {
    /// One for so many.
    #[must_use]
    pub fn new(max: usize) -> Self {
        let waiting = Waiting {
            all: VecDeque::new(),
            lost: 0,
        };
        Self {
            max,
            waiting: Mutex::new(waiting),
        }
    }

    /// Adds one.
    pub fn push(&self, one: T) {
        let mut waiting = self.waiting.lock();
        if waiting.all.len() >= self.max {
            waiting.all.pop_front();
            waiting.lost += 1;
        }
        waiting.all.push_back(one);
    }

    /// Takes all that wait, and says how many were lost since this was last asked.
    #[must_use]
    pub fn take(&self) -> (VecDeque<T>, u64) {
        let mut waiting = self.waiting.lock();
        let lost = std::mem::take(&mut waiting.lost);
        (std::mem::take(&mut waiting.all), lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_goes_and_is_counted() {
        let backlog = Backlog::new(2);
        (1..=5).for_each(|number| backlog.push(number));
        assert_eq!(backlog.take(), (VecDeque::from([4, 5]), 3));
        assert_eq!(backlog.take(), (VecDeque::new(), 0));
    }
}
