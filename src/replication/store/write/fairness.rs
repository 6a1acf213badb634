//! Shares the writer, its queue and the read connections between clients.
//!
//! Users are compared first, and then the addresses of one user, so a user gains nothing from more
//! connections or more addresses. All anonymous clients count as one user. Neither rule is a quota:
//! a client may use everything that no other client asks for.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use wallaby_runtime::auth::client::{ClientKey, UserKey};

/// How long each client has recently occupied the writer.
#[derive(Default)]
pub(crate) struct Usage {
    users: BTreeMap<UserKey, Duration>,
    clients: BTreeMap<ClientKey, Duration>,
    decayed_at: Option<Instant>,
}

impl Usage {
    /// Records that `client` has occupied the writer for `time`, until `now`.
    pub(crate) fn charge(&mut self, client: ClientKey, time: Duration, now: Instant) {
        self.decay(now);
        let user = self.users.entry(client.user).or_default();
        for used in [user, self.clients.entry(client).or_default()] {
            *used = (*used + time).min(USAGE_MAX);
        }
    }

    /// The client with the lowest rank is served first.
    pub(crate) fn rank(&self, client: ClientKey) -> [Duration; 2] {
        [self.users.get(&client.user), self.clients.get(&client)]
            .map(|used| used.copied().unwrap_or_default())
    }

    /// Forgets old usage. This also bounds the number of entries.
    fn decay(&mut self, now: Instant) {
        let elapsed = now - *self.decayed_at.get_or_insert(now);
        if elapsed < DECAY_INTERVAL {
            return;
        }
        self.decayed_at = Some(now);
        let factor = 0.5_f64.powf(elapsed.div_duration_f64(HALF_LIFE));
        let remains = |used: &mut Duration| {
            *used = used.mul_f64(factor);
            *used >= USAGE_MIN
        };
        self.users.retain(|_, used| remains(used));
        self.clients.retain(|_, used| remains(used));
    }
}

/// Chooses the client whose requests are evicted from an exhausted resource, so that `newcomer` can
/// have `amount` of it: the largest holder among the clients of the user that holds the most.
/// `amount` counts as already held by `newcomer`. Returns `None` if that makes `newcomer` itself
/// the largest holder.
pub(crate) fn largest_holder(
    holdings: impl Iterator<Item = (ClientKey, usize)>,
    newcomer: ClientKey,
    amount: usize,
) -> Option<ClientKey> {
    let mut users = BTreeMap::from([(newcomer.user, amount)]);
    let mut clients = BTreeMap::from([(newcomer, amount)]);
    for (client, held) in holdings {
        *users.entry(client.user).or_default() += held;
        *clients.entry(client).or_default() += held;
    }
    // In a tie, the newcomer counts as the largest holder, so no other client is evicted.
    let (user, _) = users
        .into_iter()
        .max_by_key(|(user, held)| (*held, *user == newcomer.user))?;
    let of_user = clients
        .into_iter()
        .filter(|(client, _)| client.user == user);
    let (client, _) = of_user.max_by_key(|(client, held)| (*held, *client == newcomer))?;
    (client != newcomer).then_some(client)
}

/// The half-life of recorded usage. It is short, so that a client whose usage ranks it behind many
/// others is served again before its requests time out.
const HALF_LIFE: Duration = Duration::from_secs(2);
/// The cap on recorded usage. A client that occupies the writer continuously in short turns
/// converges to about this value, so one long turn cannot rank a client far behind that.
const USAGE_MAX: Duration = Duration::from_secs(3);
const USAGE_MIN: Duration = Duration::from_millis(1);
const DECAY_INTERVAL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn client(user: &str, host: u8) -> ClientKey {
        let user = Some(user).filter(|user| !user.is_empty());
        ClientKey::new(user, Some(Ipv4Addr::new(10, 0, 0, host).into()))
    }

    #[test]
    fn usage_counts_by_user_then_address_and_is_forgotten() {
        let mut usage = Usage::default();
        let now = Instant::now();
        usage.charge(client("ann", 1), Duration::from_secs(600), now);
        usage.charge(client("bob", 1), Duration::from_secs(1), now);
        let order = [("", 1), ("bob", 2), ("bob", 1), ("ann", 2), ("ann", 1)];
        let ranks = order.map(|(user, host)| usage.rank(client(user, host)));
        assert!(ranks.is_sorted_by(|a, b| a < b), "{ranks:?}");
        usage.charge(client("", 1), USAGE_MIN, now + 12 * HALF_LIFE);
        assert_eq!((usage.users.len(), usage.clients.len()), (1, 1));
    }

    #[test]
    fn only_a_larger_holder_yields() {
        let holdings = [("ann", 1, 2), ("ann", 2, 3), ("bob", 1, 4)];
        let victim = |user, host| {
            let held = holdings.map(|(user, host, held)| (client(user, host), held));
            largest_holder(held.into_iter(), client(user, host), 1)
        };
        assert_eq!(victim("", 1), Some(client("ann", 2)));
        assert_eq!(victim("ann", 3), Some(client("ann", 2)));
        assert_eq!(victim("bob", 2), Some(client("bob", 1)));
        assert_eq!([victim("ann", 1), victim("bob", 1)], [None, None]);
    }
}
