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
#[cfg(test)]
mod tests;

use std::any::TypeId;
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
use commands::security::{context, login, role, secret, user, whoami};
use commands::tools::{bench, completions, up};
use connect::{ConnectFlags, ConnectOptions};
use failure::Failure;
use muster_client::api::Key;
use muster_common::settings::{self, Kind, Sources};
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
    connect: ConnectFlags,

    /// Format of the results
    #[arg(short, long, global = true, value_name = "FORMAT", value_enum, default_value_t, env = "MUSTER_OUTPUT")]
    #[arg(help_heading = "Output")]
    output: Format,

    /// TOML file with values for these flags, such as `endpoint = "http://127.0.0.1:8050"`
    ///
    /// Flags override the file. For addresses and identities, a file given here overrides the environment, but one in
    /// MUSTER_CONFIG does not.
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
    Login(login::Login),
    Whoami(whoami::Whoami),
    Context(context::Context),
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

impl flags::Program for Cli {
    const OWN_TYPES: &[(TypeId, Kind)] = &[
        flags::typed::<glob::Pattern>(Kind::Name),
        flags::typed::<muster_client::UrlCheck>(Kind::Name),
        flags::typed::<muster_client::RingConsistency>(Kind::Strict),
        flags::typed::<muster_client::RingContext>(Kind::Strict),
        flags::typed::<commands::data::past::AsOf>(Kind::Strict),
    ];

    fn kind_of_key(_: &clap::Command, key: &str) -> Option<Kind> {
        settings::kind_of_client_key(key)
    }

    fn resolves_itself(key: &str) -> bool {
        settings::selects_cluster_or_user(key) || key == "context" || key == "no-discovery"
    }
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
    let (cli, sources) = flags::try_parse_with_sources(std::env::args_os())
        .unwrap_or_else(|error| flags::print_and_exit(help::add_tips_for_unknown_command(error)));
    logging::init_logger(log::LevelFilter::Warn, logging::LogFormat::Text);
    flags::warn_about_tolerated_mistakes();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return Failure::from(error).report(),
    };
    let result = runtime.block_on(run_command(cli, sources));
    // Do not wait for background tasks, because the client may still be searching for nodes.
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

async fn run_command(cli: Cli, sources: Sources) -> Result<(), Failure> {
    let Cli { connect, output, config: _, command } = cli;
    // These commands must work even if the settings lead to no cluster, because some of them are the cure.
    match command {
        Command::Login(login) => login.run(&connect, sources, output).await,
        Command::Context(context) => context.run(&sources, output),
        Command::Up(up) => up.run(&sources, output).await,
        Command::Completions(completions) => completions.run(Cli::command()),
        command => run_with_cluster(command, connect.resolve(sources)?, output).await,
    }
}

async fn run_with_cluster(command: Command, connect: ConnectOptions, output: Format) -> Result<(), Failure> {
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
        Command::Whoami(whoami) => whoami.run(&connect, output).await,
        Command::Bench(bench) => bench.run(&client()?, &connect.load_credentials()?, output).await,
        Command::Login(_) | Command::Context(_) | Command::Up(_) | Command::Completions(_) => {
            unreachable!("`run_command` has run these")
        }
    }
}
