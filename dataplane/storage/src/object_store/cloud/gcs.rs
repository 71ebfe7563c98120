//! Google Cloud Storage. The version of an object is its generation.

use ::object_store::{
    ObjectMeta, ObjectStoreExt,
    gcp::{GoogleCloudStorage, GoogleCloudStorageBuilder},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{Request, header};
use pyramid_protocol::checksum::crc32c;
use pyramid_runtime::{Entropy, SystemEntropy};

use super::{
    CloudStore, Service, client_path,
    failure::{ErrorResponse, Failure, ProviderTerms},
    no_retries,
    transport::Transport,
};
use crate::object_store::{
    api::{Condition, ObjectKey, Version},
    settings::{BucketSettings, OpenError},
    transfer::Upload,
};

pub(in crate::object_store) struct Gcs {
    bucket: String,
}

/// Creates a store for the bucket in `settings` without contacting it.
pub(in crate::object_store) fn open(
    settings: &BucketSettings,
) -> Result<CloudStore<Gcs>, OpenError> {
    let transport = Transport::new(settings, "https://storage.googleapis.com")?;
    Ok(CloudStore::new(
        Gcs {
            bucket: settings.bucket.clone(),
        },
        transport,
        settings,
    ))
}

impl Service for Gcs {
    type Client = GoogleCloudStorage;

    const KEY_FILE: &'static str = "serviceAccountKey";
    const ADVICE: ProviderTerms = ProviderTerms {
        bucket: "bucket",
        roles: "roles/storage.objectUser on the bucket and, without a key, \
                roles/iam.serviceAccountTokenCreator on the service account itself",
        variables: "GOOGLE_APPLICATION_CREDENTIALS",
        identity: "link the Pod's service account to a Google service account",
    };

    fn client(&self, key: Option<&str>, transport: &Transport) -> Result<Self::Client, Failure> {
        let builder = match key {
            Some(key) => GoogleCloudStorageBuilder::new().with_service_account_key(key),
            None => GoogleCloudStorageBuilder::from_env(),
        };
        let builder = builder
            .with_bucket_name(&self.bucket)
            .with_base_url(transport.server())
            .with_disable_bulk_delete(true)
            .with_retry(no_retries())
            .with_http_connector(transport.clone());
        // The parser's message could quote the key.
        let invalid = "expected the JSON key of a service account";
        builder
            .build()
            .map_err(|_| Failure::InvalidKey(invalid.to_owned()))
    }

    /// Sends a multipart upload to the JSON API, with the checksum in its metadata. See
    /// <https://cloud.google.com/storage/docs/json_api/v1/objects/insert>.
    async fn put(
        &self,
        (client, transport): (&Self::Client, &Transport),
        key: &ObjectKey,
        bytes: Bytes,
        condition: Condition,
    ) -> Result<Version, Failure> {
        let condition = match condition {
            Condition::None => String::new(),
            Condition::Absent => "&ifGenerationMatch=0".to_owned(),
            Condition::Unchanged(version) => match version.as_str().parse::<u64>() {
                Ok(generation @ 1..) => format!("&ifGenerationMatch={generation}"),
                // No object has this version.
                Ok(0) | Err(_) => {
                    let failed = ErrorResponse {
                        status: 412,
                        ..ErrorResponse::default()
                    };
                    return Err(Failure::Response(failed));
                }
            },
        };
        let (boundary, body) = multipart(key, bytes);
        let url = format!(
            "{}/upload/storage/v1/b/{}/o?uploadType=multipart{condition}",
            transport.server(),
            self.bucket
        );
        let credential = client.credentials().get_credential().await?;
        let request = Request::post(url)
            .header(
                header::AUTHORIZATION,
                format!("Bearer {}", credential.bearer),
            )
            .header(
                header::CONTENT_TYPE,
                format!("multipart/related; boundary={boundary}"),
            )
            .body(body)
            .map_err(|error| Failure::InvalidKey(error.to_string()))?;
        let response = transport.send(request).await?;
        let object: serde_json::Value = serde_json::from_slice(response.body()).unwrap_or_default();
        let generation = object.get("generation").and_then(serde_json::Value::as_str);
        let missing = || Failure::InvalidResponse("a response without a generation".to_owned());
        generation.map(Version::new).ok_or_else(missing)
    }

    async fn delete(
        &self,
        (client, _): (&Self::Client, &Transport),
        key: &ObjectKey,
    ) -> Result<(), Failure> {
        Ok(client.delete(&client_path(key)).await?)
    }

    fn version(meta: &ObjectMeta) -> Option<&str> {
        meta.version.as_deref()
    }
}

/// Returns a random boundary and the body of an upload, which references `bytes` without a copy.
fn multipart(key: &ObjectKey, bytes: Bytes) -> (String, Upload) {
    let mut random = [0; 16];
    SystemEntropy.fill(&mut random);
    let boundary = hex::encode(random);
    let checksum = BASE64_STANDARD.encode(crc32c(&bytes).to_be_bytes());
    let metadata = serde_json::json!({ "name": key.as_str(), "crc32c": checksum });
    let head = format!(
        "--{boundary}\r\nContent-Type: application/json; charset=UTF-8\r\n\r\n{metadata}\r\n\
         --{boundary}\r\nContent-Type: application/octet-stream\r\n\r\n"
    );
    let tail = format!("\r\n--{boundary}--\r\n");
    (boundary, Upload::new([head.into(), bytes, tail.into()]))
}
