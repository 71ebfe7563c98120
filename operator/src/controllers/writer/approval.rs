//! The options that follow the token in an approval.

use pyramid_crds::annotation::{ALLOW_LOSS, DRAIN_TOKEN, EPOCH, FROM_CHUNKS, TAKE_OVER};
use pyramid_protocol::DrainToken;
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::text::truncate;

use super::state::ClusterId;

/// The maximum length of an invalid option that is quoted in the status.
const QUOTED_BYTES_MAX: usize = 80;

/// Returns a request with the options of `approval`, or a message for the user.
///
/// An unknown option is refused, because a misspelled `drain` would leave a move unchecked.
pub(super) fn parse_options(approval: &str) -> Result<pb::RecoverRequest, String> {
    let mut request = pb::RecoverRequest::default();
    for option in approval.split(',').skip(1) {
        let invalid = || {
            format!(
                "invalid option {:?} in the approval; use {DRAIN_TOKEN}=DRAIN-TOKEN, {EPOCH}=N, \
                 {ALLOW_LOSS}, {TAKE_OVER} or a cluster id",
                truncate(option, QUOTED_BYTES_MAX)
            )
        };
        match option.split_once('=') {
            Some((DRAIN_TOKEN, token)) if token.parse::<DrainToken>().is_ok() => {
                request.drain_token = Some(token.to_owned());
            }
            Some((EPOCH, epoch)) => request.epoch = Some(epoch.parse().ok().ok_or_else(invalid)?),
            None if option == ALLOW_LOSS => request.allow_loss = true,
            None if option == FROM_CHUNKS => request.from_chunks = true,
            None if option == TAKE_OVER => request.take_over = true,
            None if option.parse::<ClusterId>().is_ok() => {}
            Some(_) | None => return Err(invalid()),
        }
    }
    Ok(request)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_option_of_an_approval_sets_only_its_field() {
        let check = |approval: &str, set: fn(&mut pb::RecoverRequest)| {
            let mut expected = pb::RecoverRequest::default();
            set(&mut expected);
            assert_eq!(parse_options(approval), Ok(expected));
        };
        check("7", |_| {});
        check("7,07070707070707070707070707070707", |_| {});
        check("7,allow-loss", |it| it.allow_loss = true);
        check("7,from-chunks", |it| it.from_chunks = true);
        check("7,epoch=0", |it| it.epoch = Some(0));
        check("7,take-over,drain=0:9:0123abcd", |it| {
            it.take_over = true;
            it.drain_token = Some("0:9:0123abcd".to_owned());
        });
    }

    #[test]
    fn mistyped_option_is_refused() {
        for option in [
            "",
            "no-allow-loss",
            "drain",
            "drain=",
            "drain=0:9",
            "drained=0:9:ab",
            "epoch=x",
        ] {
            let error = parse_options(&format!("7,{option}")).unwrap_err();
            assert!(error.starts_with(&format!("invalid option {option:?} ")));
        }
        let error = parse_options(&format!("7,{}", "#".repeat(QUOTED_BYTES_MAX + 1)));
        assert_eq!(error.unwrap_err().matches('#').count(), QUOTED_BYTES_MAX);
    }
}
