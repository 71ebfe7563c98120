//! Refusals of a real server: each is the error that says what to change, and it shows no secret.
//!
//! A Writer whose object store is set up wrongly: it serves, reports an error of `docs/errors.md`, and
//! ships its chunks after the fix.
//!
//! The errors of other causes are tested with the store alone, in `refused.rs`.

use pyramid_e2e::process::{tell, wait_until};
use pyramid_e2e::seaweed::{Credentials, Seaweed};
use pyramid_protocol::pb::v1 as pb;
use pyramid_storage::object_store::{Condition, Error, S3Options};
use pyramid_storage::{ObjectKey, ObjectStore};

use crate::contract::{bytes, key};
use crate::world::{Bucket, DEADLINE, World};

/// What the four calls that ask the server say.
async fn answers(store: &dyn ObjectStore) -> [Result<(), Error>; 4] {
    let key: ObjectKey = key("a");
    [
        store.put(&key, bytes("other"), Condition::None).await.map(|_| ()),
        store.get(&key, 0..10).await.map(|_| ()),
        store.list("", None).await.map(|_| ()),
        store.delete(&key).await,
    ]
}

/// Opens the bucket with changed settings and asks everything.
async fn asked(bucket: &Bucket, change: impl FnOnce(&mut S3Options)) -> [Result<(), Error>; 4] {
    let mut options = bucket.options.clone();
    change(&mut options);
    answers(&*bucket.open_with(options).await).await
}

/// A bucket with an object, and proof that its own settings are good.
async fn with_object(bucket: Bucket) -> Bucket {
    bucket.open().await.put(&key("a"), bytes("content"), Condition::None).await.unwrap();
    bucket
}

#[track_caller]
fn refused(answer: &Result<(), Error>, says: &[&str]) {
    let Err(error @ Error::Refused { .. }) = answer else { panic!("{answer:?}") };
    let text = error.to_string();
    for part in says {
        assert!(text.contains(part), "{text:?} lacks {part:?}");
    }
    for user in [Credentials::admin(), Credentials::reader(), Credentials::stranger()] {
        assert!(!text.contains(&user.secret_key), "{text:?} tells a secret");
    }
}

#[tokio::test]
async fn an_authority_that_signed_nothing_is_refused() {
    let bucket = with_object(Bucket::https().await).await;
    let answers = asked(&bucket, |options| {
        options.ca_file = Some(bucket.server.other_ca());
    });
    for answer in answers.await {
        refused(&answer, &["certificate", "is signed by an untrusted CA"]);
    }
    // The machine's own authorities do not know the server either.
    for answer in asked(&bucket, |options| options.ca_file = None).await {
        refused(&answer, &["certificate"]);
    }
    assert_eq!(asked(&bucket, |_| {}).await, [Ok(()), Ok(()), Ok(()), Ok(())]);
}

#[tokio::test]
async fn credentials_that_are_wrong_or_unknown_are_refused() {
    let bucket = with_object(Bucket::http().await).await;
    let wrong = Credentials { secret_key: "wrong".to_owned(), ..Credentials::admin() };
    let unknown = Credentials { access_key: "nobody".to_owned(), ..Credentials::admin() };
    for (name, credentials) in [("wrong", wrong), ("unknown", unknown)] {
        let folder = bucket.credentials(name, &credentials);
        let answers = asked(&bucket, |options| options.credentials_dir = Some(folder));
        for answer in answers.await {
            refused(&answer, &["credentials"]);
        }
    }
    assert_eq!(asked(&bucket, |_| {}).await, [Ok(()), Ok(()), Ok(()), Ok(())]);
}

#[tokio::test]
async fn who_may_only_read_cannot_write_or_delete() {
    let bucket = with_object(Bucket::http().await).await;
    let folder = bucket.credentials("reader", &Credentials::reader());
    let [put, get, list, delete] =
        asked(&bucket, |options| options.credentials_dir = Some(folder)).await;
    refused(&put, &["put a was refused", "not allowed to put in bucket", &bucket.name]);
    refused(&delete, &["delete a was refused", &bucket.name]);
    assert_eq!([get, list], [Ok(()), Ok(())]);
    assert_eq!(bucket.open().await.get(&key("a"), 0..10).await.unwrap().bytes, bytes("content"));
}

#[tokio::test]
async fn who_has_no_right_is_refused_everything() {
    let bucket = with_object(Bucket::http().await).await;
    let folder = bucket.credentials("stranger", &Credentials::stranger());
    for answer in asked(&bucket, |options| options.credentials_dir = Some(folder)).await {
        refused(&answer, &["was refused", &bucket.name]);
    }
}

#[tokio::test]
async fn a_bucket_that_is_not_there_is_named() {
    let mut bucket = with_object(Bucket::http().await).await;
    bucket.name = "never-created".to_owned();
    let [put, get, list, _] = asked(&bucket, |_| {}).await;
    for answer in [put, get, list] {
        refused(&answer, &["never-created"]);
    }
}

#[tokio::test]
async fn a_server_that_is_down_is_asked_again_later() {
    let server = Seaweed::shared().await.unwrap();
    let bucket = with_object(Bucket::http().await).await;
    let port = pyramid_e2e::process::free_port().unwrap();
    let nobody = format!("http://127.0.0.1:{port}");
    for answer in asked(&bucket, |options| options.endpoint = Some(nobody.clone())).await {
        let Err(error @ Error::Unavailable { .. }) = answer else { panic!("{answer:?}") };
        assert!(error.to_string().contains(&format!("connection refused by {nobody}")), "{error}");
    }
    // Plain HTTP to a port of HTTPS fails in each call, too, and is nobody's bucket.
    let plain = server.https().replace("https:", "http:");
    for answer in asked(&bucket, |options| options.endpoint = Some(plain.clone())).await {
        assert!(answer.is_err(), "{answer:?}");
    }
}

const STREAM: &str = "orders";

/// Said at the start, when the store refuses to be looked at.
const AT_START: &str = "the object store is unavailable; the write-ahead log is retained";

/// Said with each upload that failed.
const AT_UPLOAD: &str = "chunk upload failed";

fn values(round: u64) -> Vec<Vec<u8>> {
    (0..20).map(|number| format!("record {number} of round {round}").into_bytes()).collect()
}

async fn shipping_error(world: &World) -> anyhow::Result<String> {
    let info = world.admin()?.get_info(pb::GetInfoRequest {}).await?.into_inner();
    Ok(info.shipping_error)
}

/// The Writer serves although its store is wrong. Waits until the reason is in its log, at its start
/// and at the upload, and in the answer of its Admin service.
async fn serves_and_says(world: &mut World, why: &str) {
    world.start().await.unwrap();
    world.put_stream(STREAM, 1 << 20).await.unwrap();
    world.append(STREAM, &values(0)).await.unwrap();
    world.seal(STREAM).await.unwrap();
    for line in [AT_START, AT_UPLOAD] {
        let is_said = |log: &str| log.lines().any(|it| it.contains(line) && it.contains(why));
        let said = wait_until(line, DEADLINE, async || Ok(is_said(&world.log()))).await;
        said.unwrap_or_else(|error| panic!("{error:#}, with {why:?}:\n{}", world.log()));
    }
    let answered = async || Ok(shipping_error(world).await?.contains(why));
    wait_until("it answers why", DEADLINE, answered).await.unwrap();
    // It goes on to take records.
    world.append(STREAM, &values(1)).await.unwrap();
    let info = world.info(STREAM).await.unwrap();
    assert_eq!((info.next_offset, info.shipped_offset, info.chunk_count), (40, 0, 0));
    world.holds(STREAM, &[values(0), values(1)].concat(), false).await.unwrap();
    tell(&format!("wrong store: {}", shipping_error(world).await.unwrap()));
}

/// Mended: everything is shipped, the records are there, and nobody complains any more.
async fn ships(world: &World) {
    world.seal(STREAM).await.unwrap();
    let info = world.shipped(STREAM).await.unwrap();
    assert_eq!((info.next_offset, info.chunk_count), (40, 2));
    let all = [values(0), values(1)].concat();
    world.holds(STREAM, &all, false).await.unwrap();
    world.holds(STREAM, &all, true).await.unwrap();
    let silent = async || Ok(shipping_error(world).await?.is_empty());
    wait_until("there is no error any more", DEADLINE, silent).await.unwrap();
    let log = world.log();
    assert!(!log.contains(&Credentials::admin().secret_key), "the log tells a secret:\n{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_that_is_created_late_gets_the_chunks() {
    let mut bucket = Bucket::http().await;
    bucket.name = format!("{}-late", bucket.name);
    let mut world = World::prepare(bucket, 41).await.unwrap();
    let why = format!("the bucket {} does not exist at {}", world.bucket.name, world.proxy.url());
    serves_and_says(&mut world, &why).await;
    world.bucket.server.create_bucket(&world.bucket.name).await.unwrap();
    ships(&world).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_secret_is_replaced_while_the_writer_runs() {
    let wrong = Credentials { secret_key: "wrong".to_owned(), ..Credentials::admin() };
    let mut world = World::prepare(Bucket::http().await, 42).await.unwrap();
    let folder = world.bucket.credentials("changing", &wrong);
    world.set("--s3-credentials", &folder.display().to_string());
    serves_and_says(&mut world, "the secret key does not match the access key").await;
    Credentials::admin().write_into(&folder).unwrap();
    ships(&world).await;
}
