//! The record of redriven dead letters: a header line, then each dead letter's id and destination
//! as JSON.
//!
//! A line is appended only after the broker has confirmed the message, so a lost or torn line
//! causes a duplicate and never a loss. A committed offset cannot replace this file: it cannot
//! describe a selection by key, and it would let the embedded log's retention delete the dead
//! letters that were not selected.
//!
//! Each line goes to two files. The local journal is `--journal`, which a user can keep on a volume
//! or pass to a colleague. The shared journal is found from every working directory.

use std::collections::HashSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use keylane_cli::{Failure, Result};
use keylane_source::SourceError;
use keylane_source::redrive::Letter;
use serde_json::json;
use xxhash_rust::xxh3::xxh3_64;

const HEADER: &[u8] = b"keylane redrive journal 1";

const DEFAULT: &str = "keylane-redrive.journal";

/// Where the journals of a dead-letter topic are.
pub(super) struct Paths {
    /// The value of `--journal`.
    local: Option<PathBuf>,
    /// `None` if the user has no home directory.
    shared: Option<PathBuf>,
}

/// The journals, locked for appending.
pub(super) struct Journal(Vec<File>);

/// The lines of a journal.
#[derive(Default)]
pub(super) struct Sent(HashSet<Vec<u8>>);

impl Sent {
    pub(super) fn contains(&self, letter: &Letter, to: Option<&str>) -> bool {
        self.0.contains(entry(letter, to).as_bytes())
    }
}

impl Paths {
    /// The shared journal is in the embedded log's folder, or else in the user's state directory.
    pub(super) fn new(local: Option<PathBuf>, log: Option<PathBuf>, topic: &str) -> Self {
        let name = format!("redrive-{:016x}.journal", xxh3_64(topic.as_bytes()));
        Self { local, shared: log.or_else(state_folder).map(|folder| folder.join(name)) }
    }

    fn local(&self) -> &Path {
        self.local.as_deref().unwrap_or(Path::new(DEFAULT))
    }

    /// Reads the journals, which need not exist.
    pub(super) fn read(&self) -> Result<Sent> {
        let read = |path: &Path| File::open(path).and_then(|file| parse(&file));
        let mut sent = match read(self.local()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Sent::default(),
            sent => sent.map_err(|error| failed(self.local(), &error))?,
        };
        // A listing must work without a usable home directory.
        if let Some(Ok(shared)) = self.shared.as_deref().map(read) {
            sent.0.extend(shared.0);
        }
        Ok(sent)
    }

    /// Locks and reads the journals, and creates those that are missing.
    pub(super) fn open(&self) -> Result<(Journal, Sent)> {
        let shared = self.open_shared()?;
        let (local, mut sent) = open(self.local()).map_err(|error| failed(self.local(), &error))?;
        let mut files = vec![local];
        if let Some((mut file, known)) = shared {
            // The local journal may come from another machine, or from an earlier release.
            let copied = append(&mut file, sent.0.difference(&known.0));
            copied.map_err(|error| Failure::other("write the shared journal", error))?;
            sent.0.extend(known.0);
            files.push(file);
        }
        Ok((Journal(files), sent))
    }

    /// Returns `None` if the shared journal is unavailable, and the local one can stand in for it
    /// because it was named or has been used.
    fn open_shared(&self) -> Result<Option<(File, Sent)>> {
        let problem = match &self.shared {
            None => "there is no home directory".to_owned(),
            Some(path) => {
                let folder = path.parent().map_or(Ok(()), fs::create_dir_all);
                match folder.and_then(|()| open(path)) {
                    Ok(opened) => return Ok(Some(opened)),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        return Err(Failure::other(path.display(), error));
                    }
                    Err(error) => format!("{}: {error}", path.display()),
                }
            }
        };
        if self.local.is_some() || self.local().exists() {
            return Ok(None);
        }
        Err(Failure::Usage(format!(
            "cannot tell whether these letters were already redriven from another folder \
             ({problem}); pass --journal with a file that every redrive of this topic uses"
        )))
    }
}

impl Journal {
    pub(super) fn append(
        &mut self,
        letters: &[Letter],
        to: Option<&str>,
    ) -> std::result::Result<(), SourceError> {
        let lines: Vec<_> = letters.iter().map(|letter| entry(letter, to).into_bytes()).collect();
        let written = self.0.iter_mut().try_for_each(|file| append(file, lines.iter()));
        written.map_err(|error| SourceError::fatal("write the journal").caused_by(error))
    }
}

fn state_folder() -> Option<PathBuf> {
    let named = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from);
    let default = std::env::home_dir().map(|home| home.join(".local/state"));
    let base = named.into_iter().chain(default).find(|path| path.is_absolute())?;
    Some(base.join("keylane"))
}

fn open(path: &Path) -> io::Result<(File, Sent)> {
    let mut file = File::options().read(true).append(true).create(true).open(path)?;
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => {
            io::Error::new(io::ErrorKind::WouldBlock, "another redrive is using it")
        }
        TryLockError::Error(error) => error,
    })?;
    let sent = parse(&file)?;
    if file.metadata()?.len() == 0 {
        file.write_all(HEADER)?;
        file.sync_data()?;
    }
    Ok((file, sent))
}

fn append<'a>(file: &mut File, lines: impl Iterator<Item = &'a Vec<u8>>) -> io::Result<()> {
    let mut text = Vec::new();
    for line in lines {
        // Write the newline before each entry, so that a torn line does not damage the next one.
        text.push(b'\n');
        text.extend(line);
    }
    file.write_all(&text)?;
    file.sync_data()
}

fn parse(file: &File) -> io::Result<Sent> {
    let mut header = Vec::new();
    file.take(HEADER.len() as u64).read_to_end(&mut header)?;
    if !header.is_empty() && header != HEADER {
        return Err(io::Error::other("this file is not a redrive journal"));
    }
    let lines = BufReader::new(file).split(b'\n').map(|line| Ok(line?.trim_ascii().to_vec()));
    lines.collect::<io::Result<_>>().map(Sent)
}

fn entry(letter: &Letter, to: Option<&str>) -> String {
    json!([letter.id(), to.or(letter.origin_topic())]).to_string()
}

fn failed(path: &Path, error: &io::Error) -> Failure {
    Failure::other(format!("--journal {}", path.display()), error)
}
