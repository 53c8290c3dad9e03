//! The `muster` command line.
//!
//! Each command has its own module under `commands`. This file parses the arguments, dispatches to the command, and
//! reports a failure on standard error and in the exit status.

mod all_keys;
mod batch;
mod child;
mod commands;
mod confirm;
mod connect;
mod diff;
mod failure;
mod help;
mod node;
mod offline;
mod output;
mod socket;
mod survey;

use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{CommandFactory, Parser, Subcommand};
use commands::backups::{archive, backup, export, import};
use commands::cluster::Cluster;
use commands::configuration::{apply, env, render};
use commands::coordination::{lease, lock, register};
use commands::data::{del, get, history, increment, list, put, revert, ring, txn, watch};
use commands::monitoring::{dashboard, doctor, status, wait};
use commands::security::{role, secret, user};
use commands::tools::{bench, completions, up};
use connect::ConnectOptions;
use failure::Failure;
use muster_client::api::Key;
use muster_common::{flags, logging, manual};
use output::Format;

/// Store data in a Muster cluster, and administer the cluster
#[derive(Debug, Parser)]
#[command(name = "muster", version, propagate_version = true, max_term_width = 100)]
#[command(after_help = "Run `muster COMMAND -h` for a command's options, or `muster --help` for more.")]
#[command(after_long_help = "Examples:
  muster up                        start a cluster on this machine to try it out
  muster put greeting hello
  muster get greeting
  muster status
  muster doctor                    find out what is wrong and what to do

Each flag above can also be set in the environment (MUSTER_ENDPOINT and so on) or in the --config file.

Exit status: 0 done, 1 failed, 2 usage, 3 not found, 4 condition not met,
5 no node, no leader or too few owners, 6 outcome unknown (the write may have been applied).")]
struct Cli {
    #[command(flatten)]
    connect: ConnectOptions,

    /// Format of the results
    #[arg(short, long, global = true, value_name = "FORMAT", value_enum, default_value_t, env = "MUSTER_OUTPUT")]
    #[arg(help_heading = "Output")]
    output: Format,

    /// TOML file with values for these flags, such as `endpoint = "http://127.0.0.1:8050"`
    ///
    /// Flags override the environment, which overrides the file.
    #[arg(long, global = true, value_name = "FILE", env = "MUSTER_CONFIG", help_heading = "Connection")]
    config: Option<PathBuf>,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Put(put::Put),
    Get(get::Get),
    Increment(increment::Increment),
    #[command(visible_aliases = ["delete", "rm"])]
    Del(del::Del),
    List(list::List),
    Watch(watch::Watch),
    History(history::History),
    Revert(revert::Revert),
    Apply(apply::Apply),
    Render(render::Render),
    Env(env::Env),
    Txn(txn::Txn),
    Lease(lease::Lease),
    Lock(lock::Lock),
    Register(register::Register),
    Status(status::Status),
    Doctor(doctor::Doctor),
    Dashboard(dashboard::Dashboard),
    Ring(ring::Ring),
    Backup(backup::Backup),
    Verify(backup::Verify),
    Restore(backup::Restore),
    Archive(archive::Archive),
    Export(export::Export),
    Import(import::Import),
    Secret(secret::Secret),
    User(user::User),
    Role(role::Role),
    Wait(wait::Wait),
    Up(up::Up),
    Bench(bench::Bench),
    Completions(completions::Completions),
    /// Change settings, retire nodes, check the data, and other maintenance
    #[command(subcommand)]
    Cluster(Cluster),
}

/// Parses a key or a prefix, which may be any bytes.
fn key_parser() -> impl TypedValueParser<Value = Key> {
    OsStringValueParser::new().map(|key| key.into_vec().into())
}

fn main() -> ExitCode {
    if let Some(status) = manual::write_manual_if_requested(Cli::command)
        .or_else(child::Watchdog::run_if_watchdog_flag_given)
        .or_else(child::run_if_check_flag_given)
    {
        return status;
    }
    help::print_and_exit_if_requested(Cli::command);
    let cli: Cli = flags::try_parse(std::env::args_os())
        .unwrap_or_else(|error| flags::print_and_exit(help::add_tips_for_unknown_command(error)));
    logging::init_logger(log::LevelFilter::Warn, logging::LogFormat::Text);
    flags::warn_about_tolerated_mistakes();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return Failure::from(error).report(),
    };
    let result = runtime.block_on(run_command(cli));
    // Do not wait for background tasks, because the client may still be searching for nodes.
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

async fn run_command(cli: Cli) -> Result<(), Failure> {
    let Cli { connect, output, config: _, command } = cli;
    let client = || connect.build_client();
    match command {
        Command::Put(put) => put.run(&client()?, output).await,
        Command::Get(get) => {
            let client = connect.build_reading_client(&get.consistency)?;
            get.run(&client, output).await.map_err(Failure::with_local_read_advice)
        }
        Command::Increment(increment) => increment.run(&client()?, output).await,
        Command::Del(del) => del.run(&connect, output).await,
        Command::List(list) => {
            let client = connect.build_reading_client(&list.consistency)?;
            list.run(&client, output).await.map_err(Failure::with_local_read_advice)
        }
        Command::Watch(watch) => {
            let client = connect.build_reading_client(&watch.consistency)?;
            watch.run(&client, output).await.map_err(Failure::with_local_read_advice)
        }
        Command::History(history) => {
            let client = connect.build_reading_client(&history.consistency)?;
            history.run(&client, output).await.map_err(Failure::with_local_read_advice)
        }
        Command::Revert(revert) => revert.run(&client()?, output).await,
        Command::Apply(apply) => apply.run(&connect, output).await,
        Command::Render(render) => render.run(connect, output).await,
        Command::Env(env) => {
            let client = connect.build_reading_client(&env.consistency)?;
            env.run(&client).await.map_err(Failure::with_local_read_advice)
        }
        Command::Txn(txn) => txn.run(&client()?, output).await,
        Command::Lease(lease) => lease.run(&client()?, output).await,
        Command::Lock(lock) => lock.run(&client()?, output).await,
        Command::Register(register) => register.run(&client()?).await,
        Command::Status(status) => status.run(&connect, output).await,
        Command::Cluster(cluster) => cluster.run(&connect, output).await,
        Command::Doctor(doctor) => doctor.run(&connect, output).await,
        Command::Dashboard(dashboard) => dashboard.run(client()?).await,
        Command::Ring(ring) => ring.run(&client()?, output).await,
        // A registry would lead away from a node whose cluster was replaced, whose data is just what is wanted.
        Command::Backup(backup) if backup.stale => {
            backup.run(&connect.preferring_endpoints().build_client()?, output).await
        }
        Command::Backup(backup) => backup.run(&client()?, output).await,
        Command::Verify(verify) => verify.run(&connect, output),
        Command::Restore(restore) => restore.run(&connect),
        Command::Archive(archive) => archive.run(&connect, output).await,
        Command::Export(export) => export.run(&client()?).await,
        Command::Import(import) => import.run(&connect, output).await,
        Command::Secret(secret) => secret.run(connect).await,
        Command::User(user) => user.run(&connect, output).await,
        Command::Role(role) => role.run(&client()?, output).await,
        Command::Wait(wait) => wait.run(&connect, output).await,
        Command::Up(up) => up.run(connect.cluster(), output).await,
        Command::Bench(bench) => bench.run(&client()?, &connect.load_credentials()?, output).await,
        Command::Completions(completions) => completions.run(Cli::command()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn servers_know_the_variables_of_all_commands() {
        use muster_common::variables::{CLIENT_VARIABLES, list_variables};
        for name in list_variables(&Cli::command()) {
            let mut known = CLIENT_VARIABLES.split(' ').chain(["CONFIG", "SECRET"]);
            assert!(known.any(|known| name == format!("MUSTER_{known}")), "{name}");
        }
    }

    #[test]
    fn the_client_library_knows_every_key_of_the_file() {
        for key in Cli::command().get_arguments().filter_map(clap::Arg::get_long).filter(|key| *key != "config") {
            assert!(muster_common::settings::kind_of_client_setting(key).is_some(), "{key}");
        }
    }

    #[test]
    fn the_registry_may_be_written_as_for_a_node() {
        for args in [&["-ra", "http://r:1"][..], &["-ra=http://r:1"], &["-r", "http://r:1"]] {
            let words = ["muster", "get", "k"].iter().chain(args).map(Into::into);
            let cli: Cli = flags::try_parse(words).unwrap();
            assert_eq!(cli.connect.configured_registries().unwrap()[0].endpoint(), "http://r:1", "{args:?}");
        }
    }
}
