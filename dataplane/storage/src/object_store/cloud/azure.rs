//! Azure Blob Storage. Objects are block blobs, and the version of one is its `ETag`.

use std::sync::atomic::{AtomicBool, Ordering};

use ::object_store::{
    ObjectMeta,
    azure::{AzureAuthorizer, MicrosoftAzure, MicrosoftAzureBuilder},
    client::HttpRequestBody,
};
use bytes::Bytes;
use http::{Request, Response, header, request::Builder};

use super::{
    CloudStore, Service,
    failure::{Failure, ProviderTerms},
    no_retries,
    transport::Transport,
};
use crate::object_store::{
    api::{Condition, ObjectKey, Version},
    settings::{BucketSettings, Endpoint, OpenError},
    transfer::{Upload, content_md5},
};

pub(in crate::object_store) struct Azure {
    account: String,
    /// The URL of the storage account, without a trailing slash.
    account_url: String,
    container: String,
    /// Whether a put has returned a version id.
    is_versioned: AtomicBool,
}

/// Creates a store for the container in `settings` without contacting it.
pub(in crate::object_store) fn open(
    settings: &BucketSettings,
    account: &str,
) -> Result<CloudStore<Azure>, OpenError> {
    let transport = Transport::new(
        settings,
        &format!("https://{account}.blob.core.windows.net"),
    )?;
    // An address has no subdomain for the account, so Azure's tools put it into the path.
    let account_url = if settings.endpoint.as_ref().is_some_and(Endpoint::is_address) {
        format!("{}/{account}", transport.server())
    } else {
        transport.server().to_owned()
    };
    let azure = Azure {
        account: account.to_owned(),
        account_url,
        container: settings.bucket.clone(),
        is_versioned: AtomicBool::new(false),
    };
    Ok(CloudStore::new(azure, transport, settings))
}

impl Azure {
    fn url(&self, key: &ObjectKey) -> String {
        format!("{}/{}/{key}", self.account_url, self.container)
    }

    /// Signs and sends a request.
    async fn send(
        &self,
        (client, transport): (&MicrosoftAzure, &Transport),
        request: Builder,
        body: Upload,
    ) -> Result<Response<Bytes>, Failure> {
        let request = request.header(header::CONTENT_LENGTH, body.len());
        let request = request.body(HttpRequestBody::empty());
        let mut request = request.map_err(|error| Failure::InvalidResponse(error.to_string()))?;
        let credential = client.credentials().get_credential().await?;
        AzureAuthorizer::new(&credential, &self.account).try_authorize(&mut request)?;
        transport.send(request.map(|_| body)).await
    }
}

impl Service for Azure {
    type Client = MicrosoftAzure;

    const KEY_FILE: &'static str = "accountKey";
    const ADVICE: ProviderTerms = ProviderTerms {
        bucket: "container",
        roles: "Storage Blob Data Contributor on the container and Storage Blob Delegator on the \
                storage account",
        variables: "the AZURE_ variables",
        identity: "link the Pod's service account to a managed identity",
    };

    fn client(&self, key: Option<&str>, transport: &Transport) -> Result<Self::Client, Failure> {
        let builder = match key {
            Some(key) => MicrosoftAzureBuilder::new().with_access_key(key),
            None => MicrosoftAzureBuilder::from_env(),
        };
        let builder = builder
            .with_account(&self.account)
            .with_container_name(&self.container)
            .with_endpoint(self.account_url.clone())
            .with_use_emulator(false)
            .with_retry(no_retries())
            .with_http_connector(transport.clone());
        // The parser's message could quote the key.
        let invalid = "expected an access key of the storage account, in base64";
        builder
            .build()
            .map_err(|_| Failure::InvalidKey(invalid.to_owned()))
    }

    /// See <https://learn.microsoft.com/rest/api/storageservices/put-blob>.
    async fn put(
        &self,
        connection: (&Self::Client, &Transport),
        key: &ObjectKey,
        bytes: Bytes,
        condition: Condition,
    ) -> Result<Version, Failure> {
        let request = Request::put(self.url(key))
            .header("x-ms-blob-type", "BlockBlob")
            .header(header::CONTENT_TYPE, "application/octet-stream")
            .header("content-md5", content_md5(bytes.clone()).await);
        let request = match &condition {
            Condition::None => request,
            Condition::Absent => request.header(header::IF_NONE_MATCH, "*"),
            Condition::Unchanged(version) => request.header(header::IF_MATCH, version.as_str()),
        };
        let response = self.send(connection, request, Upload::new([bytes])).await?;
        let has_version = response.headers().contains_key("x-ms-version-id");
        self.is_versioned.fetch_or(has_version, Ordering::Relaxed);
        let etag = response
            .headers()
            .get(header::ETAG)
            .and_then(|etag| etag.to_str().ok());
        let missing = || Failure::InvalidResponse("a response without an ETag".to_owned());
        etag.map(Version::new).ok_or_else(missing)
    }

    /// The crate would send a batch of one, whose errors do not name their cause.
    async fn delete(
        &self,
        connection: (&Self::Client, &Transport),
        key: &ObjectKey,
    ) -> Result<(), Failure> {
        let request = Request::delete(self.url(key)).header("x-ms-delete-snapshots", "include");
        self.send(connection, request, Upload::new([]))
            .await
            .map(drop)
    }

    fn version(meta: &ObjectMeta) -> Option<&str> {
        meta.e_tag.as_deref()
    }

    fn keeps_versions(&self) -> bool {
        self.is_versioned.load(Ordering::Relaxed)
    }
}
