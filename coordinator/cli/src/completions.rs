//! `synod completions`: generates shell completion scripts.

use super::exit::{CliError, ExitKind};
use super::output::print;
use clap::CommandFactory as _;
use clap_complete::{Shell, generate};

#[derive(Debug, clap::Args)]
pub(super) struct CompletionsArgs {
    /// The shell to generate completions for.
    #[arg(value_parser = [clap::builder::PossibleValue::new("bash"), "zsh".into(), "fish".into()])]
    shell: String,
}

pub(super) fn run(args: &CompletionsArgs) -> Result<ExitKind, CliError> {
    let shell = match args.shell.as_str() {
        "bash" => Shell::Bash,
        "zsh" => Shell::Zsh,
        _ => Shell::Fish,
    };
    let mut script = Vec::new();
    generate(shell, &mut super::Cli::command(), "synod", &mut script);
    print(&String::from_utf8_lossy(&script))?;
    Ok(ExitKind::Success)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Collects the full path of every subcommand.
    fn subcommands(of: &clap::Command, path: &[&str], found: &mut Vec<Vec<String>>) {
        for subcommand in of.get_subcommands() {
            let path = [path, &[subcommand.get_name()]].concat();
            subcommands(subcommand, &path, found);
            found.push(path.into_iter().map(str::to_owned).collect());
        }
    }

    #[test]
    fn every_shell_completes_every_subcommand() {
        let mut found = Vec::new();
        subcommands(&super::super::Cli::command(), &[], &mut found);
        assert!(found.contains(&vec!["outbox".to_owned(), "unsubscribe".to_owned()]));
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let mut script = Vec::new();
            generate(shell, &mut super::super::Cli::command(), "synod", &mut script);
            let script = String::from_utf8(script).expect("text");
            for path in &found {
                let (subcommand, above) = path.split_last().expect("a subcommand");
                let above = above.last().map_or("synod", String::as_str);
                // The syntax with which each shell's script offers a subcommand.
                let offered = match shell {
                    Shell::Bash => format!("{above},{subcommand})"),
                    Shell::Zsh => format!("'{subcommand}:"),
                    _ => format!(" -a \"{subcommand}\""),
                };
                assert!(
                    script.contains(&offered),
                    "{shell}: {above} {subcommand}: {offered}"
                );
            }
        }
    }
}
