//! The results of stages, kept by commit and depth in `target/ci`, so that a run can be resumed.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::shell::program;
use super::{Depth, Done};
use crate::folders::target_folder;
use crate::outcome::{Ended, say};

/// How a stage ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verdict {
    Passed,
    Skipped(String),
    Failed(String),
}

impl From<&Ended<Done>> for Verdict {
    fn from(outcome: &Ended<Done>) -> Self {
        match outcome {
            Ok(Done::Passed) => Self::Passed,
            Ok(Done::Skipped(why)) => Self::Skipped(why.clone()),
            Err(failure) => Self::Failed(failure.to_string()),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    result: Verdict,
    seconds: u64,
}

/// A folder with one file for each stage.
#[derive(Debug)]
pub(super) struct Record {
    folder: PathBuf,
    commit: String,
    /// Returns the commit that the working tree equals, if there is one.
    clean_commit: fn() -> Option<String>,
}

impl Record {
    /// The record of the commit that is checked out, or `None` if there are uncommitted changes.
    pub(super) fn open(depth: Depth) -> Option<Self> {
        Self::open_in(&target_folder().join("ci"), depth, clean_commit)
    }

    pub(super) fn open_in(
        folder: &Path,
        depth: Depth,
        clean_commit: fn() -> Option<String>,
    ) -> Option<Self> {
        let commit = clean_commit()?;
        let form = if depth == Depth::Deep { "deep" } else { "short" };
        Some(Self { folder: folder.join(format!("{commit}-{form}")), commit, clean_commit })
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    /// How long the stage took, if it passed the last time that it ran.
    pub(super) fn passed(&self, stage: &str) -> Option<Duration> {
        let text = fs::read_to_string(self.folder.join(format!("{stage}.json"))).ok()?;
        let entry: Entry = serde_json::from_str(&text).ok()?;
        (entry.result == Verdict::Passed).then_some(Duration::from_secs(entry.seconds))
    }

    pub(super) fn save(&self, stage: &str, result: Verdict, took: Duration) {
        // The stage may have seen edits that were made during the run.
        if (self.clean_commit)().as_ref() != Some(&self.commit) {
            return say(&format!("{stage} is not recorded: the working tree has changed"));
        }
        let entry = serde_json::json!(Entry { result, seconds: took.as_secs() });
        let file = self.folder.join(format!("{stage}.json"));
        let saved =
            fs::create_dir_all(&self.folder).and_then(|()| fs::write(&file, format!("{entry}\n")));
        // The only consequence is that a resumed run repeats the stage.
        if let Err(error) = saved {
            say(&format!("{stage} is not recorded: {}: {error}", file.display()));
        }
    }
}

fn clean_commit() -> Option<String> {
    let git = |arguments| {
        let output = program(Path::new("git"), arguments).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    if git(&["status", "--porcelain"])?.is_empty() { git(&["rev-parse", "HEAD"]) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn a_pass_counts_only_for_its_commit_and_depth_and_until_a_failure() {
        let folder = tempfile::tempdir().unwrap();
        let open = |depth, commit| Record::open_in(folder.path(), depth, commit).unwrap();
        let record = open(Depth::Deep, || Some("a".to_owned()));
        record.save("test", Verdict::Passed, MINUTE);
        record.save("kafka", Verdict::Skipped("no Java".to_owned()), MINUTE);
        assert_eq!(
            ["test", "kafka", "sim"].map(|it| record.passed(it)),
            [Some(MINUTE), None, None]
        );
        assert_eq!(open(Depth::Short, || Some("a".to_owned())).passed("test"), None);
        assert_eq!(open(Depth::Deep, || Some("b".to_owned())).passed("test"), None);
        record.save("test", Verdict::Failed("no".to_owned()), MINUTE);
        assert_eq!(record.passed("test"), None);
    }

    #[test]
    fn nothing_is_recorded_once_the_working_tree_has_changed() {
        let folder = tempfile::tempdir().unwrap();
        let record = Record::open_in(folder.path(), Depth::Deep, || Some("a".to_owned())).unwrap();
        let record = Record { clean_commit: || None, ..record };
        record.save("test", Verdict::Passed, MINUTE);
        assert_eq!(record.passed("test"), None);
    }
}
