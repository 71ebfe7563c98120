//! Parses the value of `--quota`, such as `tenant=shop,rate=10MiB,share=25`.

use std::num::NonZeroU64;

use pyramid_protocol::SpiffeId;
use pyramid_runtime::size;
use pyramid_state::Tenant;

use crate::pool::{Quota, SHARE_PERCENT_MAX};

/// The lowest rate in bytes per second. It catches a forgotten unit.
const RATE_MIN: u64 = 1 << 10;

/// A quota and its tenant. Without a tenant, it is the default.
pub type QuotaArg = (Option<Tenant>, Quota);

pub(super) fn parse(text: &str) -> Result<QuotaArg, String> {
    let mut tenant = None;
    let mut quota = Quota::default();
    for setting in text.split(',').map(str::trim) {
        match setting.split_once('=') {
            Some(("tenant", name)) if !name.is_empty() => tenant = Some(parse_tenant(name)?),
            Some(("rate", rate)) => {
                let rate = size::within(RATE_MIN..=u64::MAX)(rate);
                quota.rate = NonZeroU64::new(rate.map_err(|error| format!("rate: {error}"))?);
            }
            Some(("share", percent)) => {
                let percent = percent
                    .parse::<usize>()
                    .ok()
                    .filter(|it| (1..=SHARE_PERCENT_MAX).contains(it));
                let error = || format!("share: must be a percentage from 1 to {SHARE_PERCENT_MAX}");
                quota.share_percent = Some(percent.ok_or_else(error)?);
            }
            Some(_) | None => {
                return Err("expected tenant=NAME, rate=SIZE or share=PERCENT".to_owned());
            }
        }
    }
    Ok((tenant, quota))
}

/// Refuses a name that no client can have as its tenant, because its quota would never apply.
fn parse_tenant(name: &str) -> Result<Tenant, String> {
    if name.contains(['/', ':']) {
        let invalid = |_| "tenant: expected a namespace or a SPIFFE id".to_owned();
        let identity = name.parse::<SpiffeId>().map_err(invalid)?;
        if let Some(namespace) = identity.service_account_namespace() {
            return Err(format!(
                "a service account belongs to the tenant of its namespace; use tenant={namespace}"
            ));
        }
    }
    Ok(Tenant::named(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_has_an_optional_tenant_rate_and_share() {
        let quota = Quota {
            rate: NonZeroU64::new(10 << 20),
            share_percent: Some(25),
        };
        let tenant = Some(Tenant::named("spiffe://td/vm"));
        assert_eq!(
            parse("tenant=spiffe://td/vm,rate=10MiB,share=25"),
            Ok((tenant, quota))
        );
        assert_eq!(parse("share=25, rate=10MiB"), Ok((None, quota)));
        assert_eq!(parse("share=25,rate=10Mi"), Ok((None, quota)));
    }

    #[test]
    fn tenant_that_no_client_can_have_is_refused() {
        let error = parse("tenant=spiffe://td/ns/shop/sa/app,share=25").unwrap_err();
        assert!(error.ends_with("use tenant=shop"), "{error}");
        parse("tenant=shop/orders,share=25").unwrap_err();
        parse("tenant=shop,share=25").unwrap();
    }

    #[test]
    fn values_beyond_their_limits_are_refused() {
        for text in ["share=1", "share=90", "rate=1024"] {
            assert!(parse(text).is_ok(), "{text}");
        }
        for text in [
            "share=0",
            "share=91",
            "rate=1023",
            "rate=fast",
            "tenant=",
            "shop",
            "",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
