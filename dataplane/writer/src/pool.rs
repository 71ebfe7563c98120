//! The one rule by which tenants share every [`Pool`]:
//!
//! **A tenant may use 75% of what the other tenants leave.**
//!
//! ```text
//! ├── others ──┼──────────── the tenant's share ────────────┼── stays free ──┤
//! ```
//!
//! This is the dynamic threshold of Choudhury and Hahne (IEEE/ACM Transactions on Networking 6(2),
//! 1998). It needs no list of tenants and no setting. [`Quotas`] can change the percentage, and add
//! a rate. The owner of each pool counts the usage, and asks [`Quota::share`].

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU64;
use std::time::Duration;

use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_state::Tenant;

/// The percentage of a pool that a tenant without a quota may use while it is alone.
const SHARE_PERCENT: usize = 75;

/// The largest percentage that a quota may grant. The rest lets the other tenants work.
pub(crate) const SHARE_PERCENT_MAX: usize = 90;

/// A tenant is slowed down above this fraction of its share, long before it is refused.
const CONGESTED_DIVISOR: usize = 3;

/// The longest time that an append waits for its tenant's rate. Clients time out after 30 s, and
/// would then not know whether it was written.
pub(crate) const RATE_WAIT_MAX: Duration = Duration::from_secs(20);

/// The time that a client should allow for an append: [`RATE_WAIT_MAX`], and a second to write it.
const RATE_RESEND_WAIT_MS: u32 = 21_000;

/// A resource that all tenants of a Writer share. The unit is bytes, except for connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pool {
    /// The number of open connections.
    Connections,
    /// The memory of the connections of producers, their sessions and unprocessed requests.
    Calls,
    /// The memory of `Attach` calls, their connections, leases and reports.
    Attachments,
    /// The memory of `Read` and `Watch` calls, their connections, and the chunks that they read.
    Reads,
    /// The responses that clients have not consumed.
    Responses,
    /// The appends that wait for a response.
    InFlight,
    /// The memory of streams, producers, subscriptions and erasures.
    Metadata,
    /// The part of the WAL between the start of throttling and the refusal of all appends.
    Wal,
    /// The appends that wait because of the tenant's rate. Each tenant has its own.
    Rate,
}

impl Pool {
    /// All pools.
    pub const ALL: [Self; 9] = [
        Self::Connections,
        Self::Calls,
        Self::Attachments,
        Self::Reads,
        Self::Responses,
        Self::InFlight,
        Self::Metadata,
        Self::Wal,
        Self::Rate,
    ];

    /// Returns the name in metrics and refusals.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Calls => "calls",
            Self::Attachments => "attachments",
            Self::Reads => "reads",
            Self::Responses => "responses",
            Self::InFlight => "in_flight",
            Self::Metadata => "metadata",
            Self::Wal => "wal",
            Self::Rate => "rate",
        }
    }

    /// Returns the end of a refusal's message.
    fn advice(self) -> &'static str {
        match self {
            Self::Connections => {
                "; run fewer Pods, or raise the Writer's open file limit (ulimit -Hn)"
            }
            Self::Calls | Self::Attachments | Self::Reads | Self::Responses => {
                "; use fewer Pods or calls, or raise the Writer's memory limit \
                 (spec.resources.limits.memory, or --max-memory-bytes) or the tenant's share"
            }
            Self::InFlight => "; retry, or use fewer sessions",
            Self::Metadata => {
                ", so new streams, producers, subscriptions, permissions and erasures are refused; \
                 delete streams or producers, trim streams with many erased keys, or ask the \
                 Writer's administrator for a larger share or more memory"
            }
            Self::Wal => {
                "; retry when more records are shipped; check the Writer's log for upload errors, \
                 or raise --max-wal-bytes and restart"
            }
            Self::Rate => "; send less, or ask for a higher quota",
        }
    }

    /// Returns how long a refused client should wait before it retries.
    fn retry_after_ms(self) -> u32 {
        match self {
            Self::InFlight => 50,
            Self::Connections | Self::Attachments | Self::Metadata => 5_000,
            Self::Calls | Self::Reads | Self::Responses | Self::Wal | Self::Rate => 1_000,
        }
    }
}

impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The settings of one tenant. A setting that is `None` has its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quota {
    /// The appended bytes per second. By default, there is no limit.
    pub rate: Option<NonZeroU64>,
    /// The percentage of each pool that the tenant may use, from 1 to 100.
    pub share_percent: Option<usize>,
}

impl Quota {
    /// Applies the rule to a pool of `capacity`, of which the tenant uses `used` and all tenants
    /// together `total`.
    ///
    /// A percentage below the default is a fixed part of the pool, so that it does not shrink
    /// earlier than the shares of the others.
    #[must_use]
    pub fn share(self, capacity: usize, used: usize, total: usize) -> Share {
        let percent = self.share_percent.unwrap_or(SHARE_PERCENT);
        let left = capacity.saturating_sub(total.saturating_sub(used));
        let dynamic = left.saturating_mul(percent.max(SHARE_PERCENT)) / 100;
        Share {
            used,
            limit: dynamic.min(capacity.saturating_mul(percent) / 100),
        }
    }

    /// Returns this quota with a share of at least `percent`, or the default if that is lower.
    pub(crate) fn at_least(self, percent: usize) -> Self {
        let share_percent = self
            .share_percent
            .map(|own| own.max(percent.min(SHARE_PERCENT)));
        Self {
            share_percent,
            ..self
        }
    }

    /// Returns this quota with a share that is higher by `percent` of the pool.
    pub(crate) fn raised_by(self, percent: usize) -> Self {
        let raised = self.share_percent.unwrap_or(SHARE_PERCENT) + percent;
        Self {
            share_percent: Some(raised.min(100)),
            ..self
        }
    }
}

/// A default quota, and exceptions by tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quotas(BTreeMap<Option<Tenant>, Quota>);

impl FromIterator<(Option<Tenant>, Quota)> for Quotas {
    /// The quota without a tenant is the default. Quotas of the same tenant are merged, and a later
    /// setting replaces an earlier one.
    fn from_iter<I: IntoIterator<Item = (Option<Tenant>, Quota)>>(quotas: I) -> Self {
        let mut merged = BTreeMap::<Option<Tenant>, Quota>::new();
        for (
            tenant,
            Quota {
                rate,
                share_percent,
            },
        ) in quotas
        {
            let quota = merged.entry(tenant).or_default();
            quota.rate = rate.or(quota.rate);
            quota.share_percent = share_percent.or(quota.share_percent);
        }
        Self(merged)
    }
}

impl Quotas {
    /// Returns the quota of a tenant. An exception inherits what it does not set.
    ///
    /// The local tenant may use whole pools: it is an administrator, or the only tenant there is.
    #[must_use]
    pub fn of(&self, tenant: &Tenant) -> Quota {
        let get = |key: Option<Tenant>| self.0.get(&key).copied().unwrap_or_default();
        let own = get(Some(tenant.clone()));
        let default = get(None);
        let share_percent = if tenant.is_local() {
            Some(100)
        } else {
            own.share_percent.or(default.share_percent)
        };
        Quota {
            rate: own.rate.or(default.rate),
            share_percent,
        }
    }
}

/// How much of a pool one tenant uses, and may use now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// The amount in use. It can exceed the limit, which falls when other tenants use more.
    pub used: usize,
    /// The largest amount that the tenant may use.
    pub limit: usize,
}

impl Share {
    /// Returns whether the tenant may use `amount` more.
    #[must_use]
    pub fn fits(self, amount: usize) -> bool {
        self.used.saturating_add(amount) <= self.limit
    }

    /// Returns how much of the share is in use, from 0 to 100.
    #[must_use]
    pub fn used_percent(self) -> usize {
        (self.used.saturating_mul(100) / self.limit.max(1)).min(100)
    }

    /// Returns whether the tenant should be slowed down.
    #[must_use]
    pub fn is_congested(self) -> bool {
        self.used > self.limit / CONGESTED_DIVISOR
    }

    /// Checks that `tenant`, whose share of `pool` this is, may use `amount` more.
    ///
    /// # Errors
    ///
    /// Returns the refusal for the tenant.
    pub fn check(self, pool: Pool, tenant: &Tenant, amount: usize) -> Result<(), ShareExhausted> {
        if self.fits(amount) {
            return Ok(());
        }
        Err(ShareExhausted {
            pool,
            tenant: tenant.clone(),
            amount: self.used,
        })
    }
}

/// A tenant has used up its share of a pool. This names no other tenant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("tenant {tenant} {}{}", self.problem(), self.pool.advice())]
pub struct ShareExhausted {
    /// The pool.
    pub pool: Pool,
    /// The owner of the share.
    pub tenant: Tenant,
    /// The amount that the tenant uses. For [`Pool::Rate`], it is the quota in bytes per second.
    pub amount: usize,
}

impl ShareExhausted {
    fn problem(&self) -> String {
        let Self { pool, amount, .. } = *self;
        let amount = match amount {
            _ if pool == Pool::Connections => format!("{amount} connections"),
            0..10_240 => format!("{amount} bytes"),
            10_240..10_485_760 => format!("{} KiB", amount >> 10),
            _ => format!("{} MiB", amount >> 20),
        };
        if pool == Pool::Rate {
            return format!("is over its quota of {amount}/s");
        }
        format!("has used up its share of the Writer's pool {pool} (it holds {amount})")
    }
}

impl From<ShareExhausted> for Refusal {
    fn from(exhausted: ShareExhausted) -> Self {
        let pool = exhausted.pool;
        let reason = if pool == Pool::Wal {
            Reason::WalFull
        } else {
            Reason::ResourceExhausted
        };
        let resend_wait_ms = if pool == Pool::Rate {
            RATE_RESEND_WAIT_MS
        } else {
            0
        };
        Self {
            resend_wait_ms,
            ..Self::new(reason, exhausted.to_string())
        }
        .with_retry_after_ms(pool.retry_after_ms())
    }
}

/// Converts a size in bytes to the unit of a [`Share`].
pub(crate) fn amount(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(rate: u64, share_percent: Option<usize>) -> Quota {
        Quota {
            rate: NonZeroU64::new(rate),
            share_percent,
        }
    }

    #[test]
    fn tenant_may_use_three_quarters_of_what_others_leave() {
        let limit = |others: usize| Quota::default().share(1_600, 10, others + 10).limit;
        assert_eq!(
            [0, 1_200, 1_500, 1_600, 2_000].map(limit),
            [1_200, 300, 75, 0, 0]
        );
        let share = Quota::default().share(1_600, 1_000, 1_000);
        assert_eq!([200, 201].map(|amount| share.fits(amount)), [true, false]);
    }

    #[test]
    fn small_quota_is_fixed_and_large_one_leaves_room() {
        let limits = |percent| {
            [0, 500, 900].map(|others| quota(0, Some(percent)).share(1_000, 0, others).limit)
        };
        assert_eq!(
            [10, SHARE_PERCENT_MAX].map(limits),
            [[100, 100, 75], [900, 450, 90]]
        );
    }

    #[test]
    fn congestion_starts_at_a_third_of_the_share() {
        assert_eq!(
            [25, 26].map(|used| Share { used, limit: 75 }.is_congested()),
            [false, true]
        );
    }

    #[test]
    fn quotas_of_the_same_tenant_are_merged() {
        let flags = [quota(5, Some(20)), quota(0, Some(80)), quota(0, None)];
        let quotas: Quotas = flags.into_iter().map(|quota| (None, quota)).collect();
        assert_eq!(quotas.of(&Tenant::named("shop")), quota(5, Some(80)));
    }

    #[test]
    fn exception_inherits_what_it_does_not_set() {
        let of = |name: &str| Some(Tenant::named(name));
        let quotas = Quotas::from_iter([
            (None, quota(5, Some(20))),
            (of("fast"), quota(9, None)),
            (of("large"), quota(0, Some(60))),
        ]);
        let found = ["fast", "large", "other"].map(|name| quotas.of(&Tenant::named(name)));
        assert_eq!(
            found,
            [quota(9, Some(20)), quota(5, Some(60)), quota(5, Some(20))]
        );
        assert_eq!(quotas.of(&Tenant::local()), quota(5, Some(100)));
    }

    #[test]
    fn refusal_names_the_pool_and_only_the_tenants_usage() {
        let exhausted =
            Share { used: 7, limit: 9 }.check(Pool::InFlight, &Tenant::named("shop"), 3);
        let text = "tenant shop has used up its share of the Writer's pool in_flight (it holds 7 bytes); \
                    retry, or use fewer sessions";
        let expected = Refusal::new(Reason::ResourceExhausted, text).with_retry_after_ms(50);
        assert_eq!(Refusal::from(exhausted.unwrap_err()), expected);
    }

    #[test]
    fn rate_refusal_names_the_quota_and_the_wait_of_a_resend() {
        let tenant = Tenant::named("tiny");
        let refusal = Refusal::from(ShareExhausted {
            pool: Pool::Rate,
            tenant,
            amount: 10 << 10,
        });
        let text =
            "tenant tiny is over its quota of 10 KiB/s; send less, or ask for a higher quota";
        assert_eq!(refusal.message, text);
        assert!(Duration::from_millis(refusal.resend_wait_ms.into()) > RATE_WAIT_MAX);
    }
}
