fn main() -> std::process::ExitCode {
    pgbalancer::cli::main()
}
