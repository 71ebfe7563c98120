//! Fetches and parses metrics in the Prometheus text format.

use anyhow::{Context, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// One sample of a metric.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sample<'a> {
    pub name: &'a str,
    labels: &'a str,
    pub value: f64,
}

impl<'a> Sample<'a> {
    /// Returns the value of a label. Values with quotes or commas are not supported.
    pub fn label(&self, name: &str) -> Option<&'a str> {
        self.labels.split(',').find_map(|label| {
            let (key, value) = label.split_once('=')?;
            (key == name).then(|| value.trim_matches('"'))
        })
    }
}

/// Parses all samples of a metrics page and ignores their timestamps.
pub fn parse_samples(page: &str) -> impl Iterator<Item = Sample<'_>> {
    page.lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| {
            let (name, labels, rest) = match line.split_once('{') {
                Some((name, rest)) => {
                    let (labels, rest) = rest.rsplit_once('}')?;
                    (name, labels, rest)
                }
                None => {
                    let (name, rest) = line.split_once(' ')?;
                    (name, "", rest)
                }
            };
            let value = rest.split_whitespace().next()?.parse().ok()?;
            Some(Sample {
                name,
                labels,
                value,
            })
        })
}

/// Fetches a page over plain HTTP and fails unless the status is 200.
pub async fn fetch_page(address: &str, path: &str) -> anyhow::Result<String> {
    let mut connection = TcpStream::connect(address)
        .await
        .context(address.to_owned())?;
    connection
        .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
        .await?;
    let mut response = String::new();
    connection.read_to_string(&mut response).await?;
    let (head, page) = response
        .split_once("\r\n\r\n")
        .context("malformed HTTP response")?;
    ensure!(head.contains(" 200 "), "{head}");
    Ok(page.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_have_names_labels_and_values() {
        let page = "# HELP a b\na 1\nb{c=\"d\",e=\"\"} 2.5 1795607227371\n";
        let found: Vec<_> = parse_samples(page).collect();
        let sample = |name, labels, value| Sample {
            name,
            labels,
            value,
        };
        assert_eq!(
            found,
            [sample("a", "", 1.0), sample("b", "c=\"d\",e=\"\"", 2.5)]
        );
        let labels: Vec<_> = found
            .iter()
            .map(|it| (it.label("c"), it.label("e")))
            .collect();
        assert_eq!(labels, [(None, None), (Some("d"), Some(""))]);
    }
}
