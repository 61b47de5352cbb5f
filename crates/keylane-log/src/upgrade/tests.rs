//! An upgrade that is interrupted before or after any rename.

use super::*;
use crate::Log;

#[test]
fn an_interrupted_upgrade_finishes_on_the_next_open() {
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/samples/history-1");
    let options = Options { segment_bytes: 1 << 10, ..Options::new() };
    for renames in 0.. {
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("log");
        format1::copy_store(&sample, &folder).unwrap();
        stage(&folder, &options).unwrap();
        let moves = moves(&folder).unwrap();
        moves[..renames].iter().for_each(|(from, to)| fs::rename(from, to).unwrap());
        if renames == 0 {
            // Before the commit, staged files may be incomplete.
            fs::write(folder.join(STAGING).join("segment-00000001"), "torn").unwrap();
        }
        let log = Log::open(&folder).unwrap();
        assert_eq!((log.verify().unwrap(), log.groups("orders").unwrap().len()), (22, 2));
        if renames == moves.len() {
            break;
        }
    }
}
