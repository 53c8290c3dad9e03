//! Judges a solution of an exercise: `judge 5.1`, in the directory of the store.
//!
//! The exit code is 0 for a solution, and 1 if the store does not pass yet. It is 2 if the judge could not run the
//! exercise.

mod cluster;
mod exercises;

use std::process::ExitCode;

use cluster::{Cluster, give_up};
use exercises::EXERCISES;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [number] = &args[..] else { give_up("usage: ./exercise LESSON.EXERCISE") };
    let Some((_, exercise)) = EXERCISES.iter().find(|(known, _)| known == number) else {
        give_up(format!("There is no exercise {number}."))
    };
    let lesson = number.split('.').next().unwrap().parse().unwrap();
    match exercise(&mut Cluster::new(lesson)) {
        Ok(idea) => {
            println!("\nSolved. {idea}");
            ExitCode::SUCCESS
        }
        Err(observation) => {
            println!("\nNot yet. {observation}");
            ExitCode::FAILURE
        }
    }
}
