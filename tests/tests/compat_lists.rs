//! What scripts and other programs rely on is added to, and never changed: commands, flags, variables, pages, fields of JSON documents,
//! exit codes, metrics, kinds of events, and the places that a sidecar gives to keys.

use std::collections::BTreeSet;
use std::path::Path;

use metasrv_tests::binaries::{Programs, binary};
use metasrv_tests::upgrade::surface::{broken, lists};
use serde_json::Value;

/// The directory of each release, below `tests/`.
const RELEASES: [&str; 5] =
    ["compat", "compat/4e1560b", "compat/0d3ef40", "compat/ec2f32e", "compat/6167c3c"];

/// Goal: whatever the released programs showed to the outside is there still. Method: the lists that were made of them
/// (`tests/compat/lists`) against those that are made of today's in the same way.
#[tokio::test(flavor = "multi_thread")]
async fn what_others_rely_on_is_only_added_to() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut wrong = Vec::new();
    let present = lists(&Programs::default(), top).await;
    for release in RELEASES {
        let files: Vec<_> = top.join("tests").join(release).join("lists").read_dir().unwrap().collect();
        assert!(files.len() >= 6, "{release} has only {} lists", files.len());
        for file in files.into_iter().map(Result::unwrap) {
            let name = file.file_name().into_string().unwrap();
            let released = std::fs::read_to_string(file.path()).unwrap();
            let released: BTreeSet<String> = released.lines().map(str::to_owned).collect();
            assert!(!released.is_empty(), "{name} is empty: this would prove nothing");
            let gone = broken(&released, &present[name.as_str()]);
            wrong.extend(gone.into_iter().map(|item| format!("{release}/lists/{name}: {item}")));
        }
    }
    assert!(wrong.is_empty(), "these are gone, or are another thing now:\n{}", wrong.join("\n"));
}

/// Goal: a configuration file that the released version took means the same today. Method: each of its lines against `config show`.
#[test]
fn a_configuration_file_of_the_released_version_means_the_same() {
    for release in RELEASES {
        means_the_same(&Path::new(env!("CARGO_MANIFEST_DIR")).join(release).join("stored/metasrv.toml"));
    }
}

fn means_the_same(path: &Path) {
    let run = |words: &[&str]| {
        let mut command = std::process::Command::new(binary("metasrv"));
        let said = command.arg("config").args(words).arg("--config").arg(path).output().unwrap();
        assert!(said.status.success(), "{said:?}");
        said.stdout
    };
    run(&["check"]);
    let shown: Vec<Value> = serde_json::from_slice(&run(&["show", "-o", "json"])).unwrap();
    let text = std::fs::read_to_string(path).unwrap();
    let settings: Vec<(&str, &str)> = text.lines().filter_map(|line| line.split_once(" = ")).collect();
    assert!(settings.len() > 10);
    for (name, value) in settings {
        let found = shown.iter().find(|setting| setting["name"] == name);
        assert_eq!(found.unwrap()["value"], value.trim_matches('"'), "{name}");
    }
}
