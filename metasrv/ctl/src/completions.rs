//! `metactl completions`: generates shell completion scripts.
//!
//! The scripts for bash, zsh and fish also complete ids, by querying the replicas in `METACTL_METASRV`.

use clap_complete::Shell;

use crate::cli;

/// A shell pipeline that lists ids. `KIND` is replaced with `node`, `region` or `procedure`.
const LIST_IDS_COMMAND: &str = r#"metactl KIND list -o jsonl --timeout 2s 2>/dev/null | grep -v '"role":"f' | grep -o '"'KIND'_id":[0-9]*' | cut -d: -f2"#;

/// Each kind of id, with a regular expression for the command lines that expect such an id next.
const ID_PATTERNS: [(&str, &str); 3] = [
    ("node", " (node (show|decommission|restarting)|drain|(un)?cordon|--node|--on|(migrate|move) .*--to)$"),
    ("region", " (region (show|migrate|retry|drop|accept-loss)|(why|history) region|move|--region)$"),
    ("procedure", " procedure (show|cancel)$"),
];

/// Returns the completion script for `shell`. Contacts no replica, so it works without a running metasrv.
pub fn script(shell: Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut cli::command(), "metactl", &mut script);
    let script = String::from_utf8_lossy(&script);
    let each = |line: fn(&str, &str, String) -> String| {
        ID_PATTERNS.map(|(kind, due)| line(kind, due, LIST_IDS_COMMAND.replace("KIND", kind))).concat()
    };
    let at_first = |lines: String| {
        script.replacen("_metactl() {\n", &format!("_metactl() {{\n    local due\n{lines}"), 1)
    };
    match shell {
        Shell::Bash => at_first(each(|_, due, ids| {
            format!(
                "    due='{due}'; if [[ ${{COMP_WORDS[*]:0:COMP_CWORD}} =~ $due && $2 != -* ]]; then COMPREPLY=($(compgen -W \"$({ids})\" -- \"$2\")); return; fi\n"
            )
        })),
        Shell::Zsh => at_first(each(|_, due, ids| {
            format!(
                "    due='{due}'; if [[ \"${{words[1,CURRENT-1]}}\" =~ $due && $PREFIX != -* ]]; then compadd -- $({ids}); return; fi\n"
            )
        })),
        Shell::Fish => {
            script.to_string()
                + &each(|kind, due, ids| {
                    format!(
                        "function __metactl_{kind}_due; commandline -opc | string join ' ' | string match -qr '{due}'; end\n\
                 function __metactl_{kind}_ids; {ids}; end\n\
                 complete -c metactl -f -n __metactl_{kind}_due -a '(__metactl_{kind}_ids)'\n"
                    )
                })
        }
        _ => script.to_string(),
    }
}
