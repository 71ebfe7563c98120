//! The files that commands read.
//!
//! An argument whose file is read once is an [`InputFile`], for which `-` is standard input. Any other
//! path is a [`PathBuf`], for which the parser refuses `-`. No input is read without a limit, and
//! text goes through [`pyramid_runtime::input`].

use std::any::TypeId;
use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, Read};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context as _;
use clap::builder::{PathBufValueParser, TypedValueParser as _, ValueParser, ValueParserFactory};
use clap::{Arg, Command, ValueHint};
use pyramid_runtime::input;
use pyramid_storage::Keks;
use pyramid_storage::keys::{KEY_FILE_BYTES_MAX, LoadError};

/// The limit of a text that is held in memory, such as a manifest or a list of keys.
pub(crate) const TEXT_BYTES_MAX: u64 = 64 << 20;

/// The argument that stands for standard input.
pub(crate) const DASH: &str = "-";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum InputFile {
    StandardInput,
    Path(PathBuf),
}

impl InputFile {
    fn from_argument(path: PathBuf) -> Self {
        if path.as_os_str() == DASH {
            Self::StandardInput
        } else {
            Self::Path(path)
        }
    }

    pub(crate) fn path(&self) -> Option<&Path> {
        match self {
            Self::StandardInput => None,
            Self::Path(path) => Some(path),
        }
    }

    /// Returns whether the input can be read again, unlike a pipe.
    pub(crate) fn is_regular(&self) -> bool {
        self.path().is_some_and(Path::is_file)
    }

    /// Opens the input. The caller must limit what it keeps of it.
    pub(crate) fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        static IS_STANDARD_INPUT_USED: AtomicBool = AtomicBool::new(false);
        match self {
            Self::Path(path) => Ok(Box::new(File::open(path)?)),
            Self::StandardInput if IS_STANDARD_INPUT_USED.swap(true, Ordering::Relaxed) => Err(
                io::Error::other("it can be read only once, so pass `-` for only one file"),
            ),
            Self::StandardInput => Ok(Box::new(io::stdin())),
        }
    }

    /// Opens the input and passes it to `read`. An error names the input.
    pub(crate) fn read_with<T>(
        &self,
        read: impl FnOnce(Box<dyn Read + Send>) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let opened = self.open().map_err(anyhow::Error::from);
        opened
            .and_then(read)
            .with_context(|| format!("read {self}"))
    }

    /// Reads and decodes a whole text, and passes it to `parse`. An error names the input.
    pub(crate) fn parse_text<T>(
        &self,
        parse: impl FnOnce(String) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        self.read_with(|file| parse(input::read_text(file, TEXT_BYTES_MAX)?))
    }
}

impl fmt::Display for InputFile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StandardInput => formatter.write_str("standard input"),
            Self::Path(path) => write!(formatter, "{}", path.display()),
        }
    }
}

impl ValueParserFactory for InputFile {
    type Parser = ValueParser;

    fn value_parser() -> ValueParser {
        ValueParser::new(PathBufValueParser::new().map(Self::from_argument))
    }
}

/// Makes all paths of all commands refuse `-`, including the flags that other crates define.
pub(crate) fn refuse_dash_in_paths(command: Command) -> Command {
    command
        .mut_args(refuse_dash)
        .mut_subcommands(refuse_dash_in_paths)
}

fn refuse_dash(argument: Arg) -> Arg {
    let value_type = argument.get_value_parser().type_id();
    if value_type == TypeId::of::<InputFile>() {
        // Shells complete paths only for clap's own type.
        return argument.value_hint(ValueHint::AnyPath);
    }
    // Pyramid does not define the meaning of this variable, which may also be empty.
    let is_foreign = argument.get_env().is_some_and(|it| it == "XDG_CACHE_HOME");
    if value_type != TypeId::of::<PathBuf>() || is_foreign {
        return argument;
    }
    let value_name = argument.get_value_names().and_then(<[_]>::first);
    let reason = match value_name.map(clap::builder::Str::as_str) {
        Some("DIR") => "a directory cannot be standard input or output",
        Some("NEW_FILE") => {
            "keys are not printed, but written to a file that only its owner can read"
        }
        Some(_) | None => "this file is needed more than once, so it cannot be standard input",
    };
    argument.value_parser(PathBufValueParser::new().try_map(move |path| {
        if path.as_os_str() == DASH {
            return Err(format!("{reason}; pass a path, or ./- for that very name"));
        }
        Ok(path)
    }))
}

/// Reads one line with its line end, or the first `bytes_max` bytes of a longer one. The result is
/// empty at the end of the input.
pub(crate) fn read_line(input: &mut impl BufRead, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    input.take(bytes_max as u64).read_until(b'\n', &mut line)?;
    Ok(line)
}

/// The keys of a key file, or of a directory such as a mounted Secret.
pub(crate) struct KeyFile {
    pub(crate) keks: Keks,
    /// The decoded text, because a pipe cannot be read again for a copy. A directory has none.
    pub(crate) text: Option<String>,
}

impl KeyFile {
    pub(crate) fn read(file: &InputFile) -> anyhow::Result<Self> {
        if let Some(directory) = file.path().filter(|it| it.is_dir()) {
            let keks = Keks::load(directory)?;
            return Ok(Self { keks, text: None });
        }
        let opened = file.open();
        let text = opened.and_then(|it| input::read_text(it, KEY_FILE_BYTES_MAX));
        let text = text.map_err(|source| LoadError::Unreadable {
            path: file.to_string().into(),
            source,
        })?;
        Ok(Self {
            keks: Keks::parse(&text).with_context(|| format!("read {file}"))?,
            text: Some(text),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the arguments of a command and of all its subcommands.
    fn arguments(command: &Command) -> Vec<&Arg> {
        let below = command.get_subcommands().flat_map(arguments);
        command.get_arguments().chain(below).collect()
    }

    #[test]
    fn every_path_takes_a_dash_for_standard_input_or_refuses_it() {
        let root = crate::parser();
        let mut checked = 0;
        for argument in arguments(&root) {
            let names = argument.get_value_names().unwrap_or_default();
            let is_path = |name: &str| ["DIR", "PATH"].contains(&name) || name.ends_with("FILE");
            let has_path =
                argument.get_action().takes_values() && names.iter().any(|it| is_path(it));
            if !has_path || argument.get_id() == "cache_home" {
                continue;
            }
            let path = Arg::new("path").value_parser(argument.get_value_parser().clone());
            let command = Command::new("test").arg(path);
            let parse = |value| command.clone().try_get_matches_from(["test", value]);
            parse("./-").unwrap();
            match parse("-") {
                Ok(matches) => assert_eq!(matches.get_one("path"), Some(&InputFile::StandardInput)),
                Err(error) => assert!(error.to_string().contains("pass a path"), "{error}"),
            }
            checked += 1;
        }
        assert!(checked > 20, "{checked}");
    }
}
