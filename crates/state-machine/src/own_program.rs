//! Replaces this process by the program of `StateMachineCommand`, so that whoever starts `state-machine` needs to know
//! nothing of it.

use std::os::unix::process::CommandExt;
use std::process::Command;

use config::Config;

/// Replaces this process by the user's own state machine, which the setting `StateMachineCommand` names. Returns only
/// if that fails, with a sentence for the person who configured it.
///
/// The program gets its address and its folder in environment variables, so that it need not read the configuration
/// file.
pub fn exec(config: &Config) -> String {
    let [program, arguments @ ..] = &*config.state_machine_command.0 else {
        return "StateMachineCommand is empty".to_owned();
    };
    let socket = config.state_machine_socket.clone().unwrap_or_default();
    let port = config.state_machine_port.to_string();
    let error = Command::new(program)
        .args(arguments)
        .env("LEEKY_BIND_IP", config.bind_ip.to_string())
        .env("LEEKY_STATE_MACHINE_PORT", port)
        .env("LEEKY_STATE_MACHINE_SOCKET", socket)
        .env("LEEKY_DATA_DIR", &config.data_dir)
        // If the program is `state-machine` itself, or starts it, that one serves the key-value store. Otherwise it would start itself
        // without end.
        .env("LEEKY_STATE_MACHINE_COMMAND", "[]")
        .exec();
    let error = state_machine_sdk::explain_start(program.as_ref(), error);
    format!("cannot start {program:?}, which StateMachineCommand names: {error}")
}
