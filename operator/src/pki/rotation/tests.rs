use pyramid_tls::bundle;

use super::*;
use crate::pki::authority::build_secret;
use crate::pki::tests::{DAY, NOW_MS, TestClock};

const HOUR_SECONDS: u64 = 3_600;
const DAY_SECONDS: u64 = 86_400;
/// The roots of these tests sign for 300 days, and are due after 200.
const DUE_SECONDS: u64 = 200 * DAY_SECONDS;
const END_SECONDS: u64 = 300 * DAY_SECONDS;
const STEP_1: &str = "Step 1 of 3, both roots are trusted.";
const STEP_2: &str = "Step 2 of 3, the new root signs.";
const AFTER_1: &str =
    "Next, step 2 signs with the new root. The old root stays trusted until step 3.";
const AFTER_2: &str = "Next, step 3 removes the old root, which stays trusted until then.";

/// A CA Secret and a clock. Each pass starts from the Secret alone, as a restarted operator does.
struct Fixture {
    secret: Secret,
    settings: Settings,
    clock: TestClock,
    /// The status that was last reported.
    status: RootStatus,
}

fn time(seconds: u64) -> Timestamp {
    Timestamp {
        ms: NOW_MS + seconds * 1000,
    }
}

fn replica() -> Blocker {
    Blocker::Replica("shop/main-writer-1".to_owned())
}

impl Fixture {
    fn new() -> Self {
        let clock = TestClock::new();
        let mut settings = Settings::for_tests();
        settings.pki.root_lifetime_seconds = (END_SECONDS + HOUR_SECONDS).try_into().unwrap();
        let root = Authority::generate("test.local", 300 * DAY + ROOT_EXPIRY_MARGIN, &clock);
        let secret = build_secret(&root.unwrap());
        Self {
            secret,
            settings,
            clock,
            status: RootStatus::normal(""),
        }
    }

    fn merge(&mut self, patch: &Value) {
        let mut secret = json!(self.secret);
        json_patch::merge(&mut secret, patch);
        self.secret = serde_json::from_value(secret).unwrap();
    }

    fn request(&mut self, value: &str) {
        self.merge(&json!({"metadata": {"annotations": {ROTATE_ROOT: value}}}));
    }

    fn set(&mut self, key: &str, pem: &str) {
        self.merge(&json!({"data": {key: ByteString(pem.as_bytes().to_vec())}}));
    }

    fn get(&self, key: &str) -> Option<String> {
        secret_text(&self.secret, key).map(str::to_owned)
    }

    fn trust(&self) -> CaSecretData {
        CaSecretData::reload(&self.secret, &self.settings, "test.local").unwrap()
    }

    fn own_root(&self) -> Authority {
        Authority::generate("test.local", 300 * DAY, &self.clock).unwrap()
    }

    fn sign_with(&mut self, root: &Authority) {
        self.set(CERTIFICATE_FILE, root.bundle_pem());
        self.set(PRIVATE_KEY_FILE, &root.to_key_pem());
    }

    /// Applies updates until there are none, and returns the resulting phase.
    fn run(&mut self, seconds: u64, blockers: &[Blocker]) -> Phase {
        self.clock.set_seconds(seconds);
        for _ in 0..5 {
            let blockers = if is_rotating(&self.secret) {
                blockers
            } else {
                &[]
            };
            let planned = plan(
                &self.secret,
                &self.trust(),
                blockers,
                &self.settings,
                &self.clock,
            );
            let Some(Update { patch, status }) = planned.unwrap() else {
                return Phase::of(&self.secret);
            };
            self.merge(&patch);
            if let Some(status) = status {
                self.status = status;
            }
        }
        panic!("the updates do not end: {:?}", self.status);
    }
}

#[test]
fn root_rotates_after_two_thirds_of_its_lifetime() {
    let mut it = Fixture::new();
    let mut due = DUE_SECONDS;
    for _ in 0..2 {
        let old = it.get(CERTIFICATE_FILE).unwrap();
        assert_eq!(it.run(due - 1, &[]), Phase::Single);
        assert_eq!(
            it.status.message,
            format!("Idle. The next rotation starts at {}.", time(due))
        );

        assert_eq!(it.run(due, &[]), Phase::Next);
        let new = it.get(NEXT_ROOT_FILE).unwrap();
        let switch = due + DAY_SECONDS;
        assert_eq!(it.trust().bundle_pem, bundle::join(&[&old, &new]).unwrap());
        let waiting = format!(
            "{STEP_1} Waiting for clients until {}. {AFTER_1}",
            time(switch)
        );
        assert_eq!(it.status, RootStatus::normal(waiting));
        assert_eq!(it.run(switch - 1, &[]), Phase::Next);

        assert_eq!(it.run(switch, &[]), Phase::Previous);
        assert_eq!(it.trust().bundle_pem, bundle::join(&[&new, &old]).unwrap());
        assert_eq!(it.run(switch + DAY_SECONDS - 1, &[]), Phase::Previous);

        assert_eq!(it.run(switch + DAY_SECONDS, &[]), Phase::Single);
        assert_eq!(it.get(CERTIFICATE_FILE), Some(new));
        let keys: Vec<_> = it.secret.data.clone().unwrap().into_keys().collect();
        assert_eq!(keys, ["tls.crt", "tls.key"]);
        assert!(!is_rotating(&it.secret));
        due += DUE_SECONDS;
    }
}

#[test]
fn request_rotates_once_and_waits_only_for_token_holders() {
    let mut it = Fixture::new();
    it.request("leak");
    for (seconds, phase) in [
        (0, Phase::Next),
        (HOUR_SECONDS - 1, Phase::Next),
        (HOUR_SECONDS, Phase::Previous),
        (2 * HOUR_SECONDS - 1, Phase::Previous),
        (2 * HOUR_SECONDS, Phase::Single),
        (DUE_SECONDS - 1, Phase::Single),
        // The annotation is still there, but the next rotation takes its time.
        (DUE_SECONDS, Phase::Next),
        (DUE_SECONDS + DAY_SECONDS - 1, Phase::Next),
    ] {
        assert_eq!(it.run(seconds, &[]), phase, "{seconds}");
    }
}

#[test]
fn request_during_a_rotation_replaces_its_new_root_too() {
    for (leak, phase) in [(0, Phase::Next), (DAY_SECONDS, Phase::Previous)] {
        let mut it = Fixture::new();
        let leak = DUE_SECONDS + leak;
        it.run(DUE_SECONDS, &[]);
        assert_eq!(it.run(leak, &[]), phase);
        let leaked = bundle::fingerprints(&it.trust().bundle_pem).unwrap();
        it.request("leak");
        for hours in 0..=3 {
            it.run(leak + hours * HOUR_SECONDS, &[]);
        }
        let trusted = bundle::fingerprints(&it.trust().bundle_pem).unwrap();
        assert!(
            trusted.len() == 1 && !leaked.contains(&trusted[0]),
            "{phase:?}"
        );
    }
}

#[test]
fn clients_get_their_time_after_the_last_blocker() {
    let mut it = Fixture::new();
    let day = |days: u64| DUE_SECONDS + days * DAY_SECONDS;
    assert_eq!(it.run(day(0), &[replica()]), Phase::Next);
    assert_eq!(it.run(day(5), &[replica()]), Phase::Next);
    let waiting = format!(
        "Waiting for Pod shop/main-writer-1, until {} at the",
        time(day(30))
    );
    assert_eq!(
        it.status,
        RootStatus::normal(format!("{STEP_1} {waiting} latest."))
    );
    assert_eq!(it.run(day(6), &[]), Phase::Next);
    assert_eq!(it.run(day(7) - 1, &[]), Phase::Next);
    // A blocker that returns delays the step, but the clients' time does not start again.
    assert_eq!(it.run(day(7), &[replica()]), Phase::Next);
    assert_eq!(it.run(day(7) + 1, &[]), Phase::Previous);
    assert_eq!(it.run(day(9), &[replica()]), Phase::Previous);
    assert_eq!(it.run(day(9) + 1, &[]), Phase::Single);
}

#[test]
fn tenant_cannot_keep_a_root_in_use() {
    let blockers = [replica()];
    for (request, limit, wait) in [
        (None, 30 * DAY_SECONDS, DAY_SECONDS),
        (Some("leak"), HOUR_SECONDS, HOUR_SECONDS),
    ] {
        let mut it = Fixture::new();
        let mut start = DUE_SECONDS;
        if let Some(value) = request {
            it.request(value);
        }
        for (phase, title, next) in [
            (Phase::Next, STEP_1, AFTER_1),
            (Phase::Previous, STEP_2, AFTER_2),
        ] {
            assert_eq!(it.run(start, &blockers), phase);
            it.run(start + limit - 1, &blockers);
            assert!(
                it.status.message.ends_with("at the latest."),
                "{:?}",
                it.status
            );
            assert_eq!(it.run(start + limit, &blockers), phase);
            start += limit + wait;
            let message = format!(
                "{title} Waiting for clients until {}. {next} No longer waiting for Pod \
                 shop/main-writer-1.",
                time(start)
            );
            assert_eq!(it.status, RootStatus::warning(message));
        }
        // The status does not claim that the replica distrusts the old root.
        it.run(start, &blockers);
        assert_eq!(it.run(start + limit, &blockers), Phase::Single);
        let waiting = "Step 3 of 3, the old root is removed. Waiting for Pod shop/main-writer-1.";
        assert_eq!(it.status.message, waiting);
        it.run(start + limit, &[]);
        assert!(it.status.message.starts_with("Idle."), "{:?}", it.status);
    }
}

#[test]
fn pinned_webhook_blocks_until_the_root_is_about_to_end() {
    let mut it = Fixture::new();
    it.settings.writes_webhook_bundle = false;
    let blockers = [Blocker::Webhook];
    let latest = END_SECONDS - 2 * DAY_SECONDS;
    it.run(DUE_SECONDS, &blockers);
    assert_eq!(it.run(latest - 1, &blockers), Phase::Next);
    let waiting = "Waiting for the webhook's caBundle; update the chart value injector.caBundle.";
    assert_eq!(
        it.status,
        RootStatus::warning(format!("{STEP_1} {waiting}"))
    );
    assert_eq!(it.run(latest, &blockers), Phase::Next);
    assert_eq!(it.run(latest + DAY_SECONDS, &blockers), Phase::Previous);
    assert_eq!(it.run(latest + 2 * DAY_SECONDS, &blockers), Phase::Single);
}

#[test]
fn late_rotation_switches_before_the_root_ends() {
    let mut it = Fixture::new();
    assert_eq!(it.run(END_SECONDS - 600, &[replica()]), Phase::Next);
    assert_eq!(it.run(END_SECONDS - 301, &[replica()]), Phase::Next);
    assert_eq!(it.run(END_SECONDS - 300, &[replica()]), Phase::Previous);
}

#[test]
fn next_root_from_a_wrong_clock_is_replaced() {
    let mut it = Fixture::new();
    // The clock is corrected after the first update.
    it.clock.set_seconds(1_000 * DAY_SECONDS);
    let update = plan(&it.secret, &it.trust(), &[], &it.settings, &it.clock)
        .unwrap()
        .unwrap();
    it.merge(&update.patch);
    let wrong = it.get(NEXT_ROOT_FILE).unwrap();
    assert_eq!(it.run(0, &[]), Phase::Next);
    assert_ne!(it.get(NEXT_ROOT_FILE), Some(wrong));
}

#[test]
fn step_starts_again_when_the_clock_moves_back() {
    let mut it = Fixture::new();
    it.request("leak");
    it.run(DAY_SECONDS, &[]);
    assert_eq!(it.run(0, &[]), Phase::Next);
    assert_eq!(it.run(HOUR_SECONDS, &[]), Phase::Previous);
}

#[test]
fn own_root_is_never_replaced_and_warns_of_its_expiry() {
    let mut it = Fixture::new();
    it.sign_with(&it.own_root());
    let data = it.secret.data.clone();
    let idle = format!(
        "Idle. The operator did not generate this root, and never replaces it; rotate it manually \
         before {}.",
        time(END_SECONDS)
    );
    it.run(240 * DAY_SECONDS, &[]);
    assert_eq!(it.status, RootStatus::normal(&*idle));
    it.run(240 * DAY_SECONDS + 1, &[]);
    assert_eq!(
        it.status,
        RootStatus::warning(format!("{idle} The root expires in 59 days."))
    );
    it.request("leak");
    it.run(END_SECONDS, &[]);
    assert_eq!(it.secret.data, data);
}

#[test]
fn manual_rotation_is_told_when_each_step_is_safe() {
    let mut it = Fixture::new();
    let old = it.get(CERTIFICATE_FILE).unwrap();
    let new = it.own_root();
    it.set(NEXT_ROOT_FILE, new.bundle_pem());
    it.run(0, &[]);
    assert_eq!(it.run(DAY_SECONDS, &[]), Phase::Next);
    let safe = format!("{STEP_1} It is now safe to sign with the root in next.crt.");
    assert_eq!(it.status, RootStatus::warning(safe));

    it.sign_with(&new);
    it.set(PREVIOUS_ROOT_FILE, &old);
    it.merge(&json!({"data": {NEXT_ROOT_FILE: null}}));
    it.run(DAY_SECONDS, &[]);
    let waiting = format!(
        "{STEP_2} Waiting for clients until {}. {AFTER_2}",
        time(2 * DAY_SECONDS)
    );
    assert_eq!(it.status.message, waiting);
    assert_eq!(it.run(2 * DAY_SECONDS, &[]), Phase::Previous);
    assert_eq!(
        it.status.message,
        format!("{STEP_2} It is now safe to remove previous.crt.")
    );
}

#[test]
fn replaced_secret_with_another_domain_stays_refused() {
    let mut it = Fixture::new();
    it.secret.metadata.annotations = None;
    it.sign_with(&Authority::generate("other.local", DAY, &it.clock).unwrap());
    let error = CaSecretData::reload(&it.secret, &it.settings, "test.local").unwrap_err();
    let update = plan_refusal(&it.secret, "test.local", &error).unwrap();
    assert!(
        update
            .status
            .unwrap()
            .message
            .starts_with(&format!("Refused: {error}."))
    );
    it.merge(&update.patch);
    assert!(plan_refusal(&it.secret, "test.local", &error).is_none());
    let at_restart = CaSecretData::read(&it.secret, &it.settings).unwrap_err();
    assert_eq!(at_restart.to_string(), error.to_string());
}

#[test]
fn status_names_at_most_three_blockers() {
    let blockers = ["a", "b", "c", "d"].map(|name| Blocker::Secret(name.to_owned()));
    let blockers: Vec<_> = blockers.iter().collect();
    assert_eq!(describe(&blockers[..3]), "Secret a, Secret b, Secret c");
    assert_eq!(
        describe(&blockers),
        "Secret a, Secret b, Secret c and 1 more"
    );
}
