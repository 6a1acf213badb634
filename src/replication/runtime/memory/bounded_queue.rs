//! A bounded queue for a consumer that may be slow or absent.

use std::collections::VecDeque;

use parking_lot::Mutex;

/// A bounded FIFO queue that never blocks the producer: when full, it drops its oldest item.
#[derive(Debug)]
pub struct BoundedQueue<T> {
    max: usize,
    queue: Mutex<Queue<T>>,
}

#[derive(Debug)]
struct Queue<T> {
    items: VecDeque<T>,
    dropped: u64,
}

impl<T> BoundedQueue<T> {
    /// Creates a queue that holds at most `max` items.
    #[must_use]
    pub fn new(max: usize) -> Self {
        let queue = Queue {
            items: VecDeque::new(),
            dropped: 0,
        };
        Self {
            max,
            queue: Mutex::new(queue),
        }
    }

    /// Appends an item, dropping the oldest one if the queue is full.
    pub fn push(&self, item: T) {
        let mut queue = self.queue.lock();
        if queue.items.len() >= self.max {
            queue.items.pop_front();
            queue.dropped += 1;
        }
        queue.items.push_back(item);
    }

    /// Removes all items. Also returns the number of items dropped since the last call.
    #[must_use]
    pub fn take(&self) -> (VecDeque<T>, u64) {
        let mut queue = self.queue.lock();
        let dropped = std::mem::take(&mut queue.dropped);
        (std::mem::take(&mut queue.items), dropped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_and_counts_oldest_items() {
        let queue = BoundedQueue::new(2);
        (1..=5).for_each(|number| queue.push(number));
        assert_eq!(queue.take(), (VecDeque::from([4, 5]), 3));
        assert_eq!(queue.take(), (VecDeque::new(), 0));
    }
}
