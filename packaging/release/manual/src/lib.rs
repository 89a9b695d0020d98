//! Man pages and shell completions, generated from a program's command-line definition.
//!
//! The packaging scripts run `PROGRAM --write-manual DIR`. The option is not part of the clap
//! definition, so it appears in neither the help nor the generated files.

use std::path::Path;
use std::{fs, io, process};

use clap::{Command, Parser};
use clap_complete::Shell;

/// Parses the command line like [`Parser::parse`].
///
/// If the arguments are exactly `--write-manual DIR`, writes man pages to `DIR/man1` and completions
/// to `DIR/{bash,zsh,fish}`, then exits the process: with status 1 if a file cannot be written.
pub fn parse<T: Parser>() -> T {
    parse_as(T::command())
}

/// Like [`parse`], for a `command` that was derived from `T` and then adjusted.
pub fn parse_as<T: Parser>(mut command: Command) -> T {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    match &arguments[..] {
        [option, dir] if option == "--write-manual" => {
            if let Err(error) = write(command, Path::new(dir)) {
                eprintln!("error: cannot write the manual to {}: {error}", dir.display());
                process::exit(1);
            }
            process::exit(0)
        }
        _ => T::from_arg_matches_mut(&mut command.get_matches_mut())
            .unwrap_or_else(|error| error.format(&mut command).exit()),
    }
}

fn write(command: Command, dir: &Path) -> io::Result<()> {
    let subdirectory = |name: &str| {
        let path = dir.join(name);
        fs::create_dir_all(&path).map(|()| path)
    };
    let program = command.get_name().to_owned();
    for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
        let out = subdirectory(&shell.to_string())?;
        clap_complete::generate_to(shell, &mut command.clone(), &program, out)?;
    }
    clap_mangen::generate_to(command, subdirectory("man1")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_visible_command_gets_a_man_page_and_each_shell_a_script() {
        let command = Command::new("tool")
            .subcommand(Command::new("start").about("Start the engine"))
            .subcommand(Command::new("internal").hide(true));
        let dir = tempfile::tempdir().unwrap();
        write(command, dir.path()).unwrap();

        for file in ["man1/tool.1", "man1/tool-start.1", "zsh/_tool", "fish/tool.fish"] {
            let text = fs::read_to_string(dir.path().join(file)).unwrap();
            assert!(text.contains("Start the engine"), "{file}");
        }
        assert!(dir.path().join("bash/tool.bash").exists());
        assert!(!dir.path().join("man1/tool-internal.1").exists());
    }
}
