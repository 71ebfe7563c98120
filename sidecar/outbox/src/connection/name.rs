//! Names a [`Source`] for people, without its password.

use super::Source;
use super::url::{Server, Url};

impl Source {
    /// Returns the directory, or the URL's user, hosts, database and schemas.
    #[must_use]
    pub fn name(&self) -> String {
        let url = match self {
            Self::Directory(directory) => return directory.display().to_string(),
            Self::Url(text) => Url::parse(text),
        };
        let Ok(url) = url else {
            return "invalid URL".to_owned();
        };
        let address = |Server { host, port }: &Server| format!("{host}:{port}");
        let servers: Vec<_> = url.servers.iter().map(address).collect();
        let user = url.login.get_user().map(|it| format!("{it}@"));
        let database = url.login.get_dbname().unwrap_or_default();
        let name = format!(
            "{}{}/{database}",
            user.unwrap_or_default(),
            servers.join(",")
        );
        match url.schemas() {
            [] => name,
            schemas => format!("{name}?schema={}", schemas.join(",")),
        }
    }
}
