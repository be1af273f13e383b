//! `tidelog config init`: writes an initial configuration file, or one file for each drive of a host, because a host
//! runs one node per drive. Each node gets a share of the host's cores, with one shard on each.

use super::cores;
use crate::disk_space::nearest_existing;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::{OutputArgs, count};
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use tidelog::config::{Config, ConfigError, Origin};
use tidelog::reads::Address;
use tidelog_io::Storage;

pub(super) const EXAMPLES: &str = "Examples:
  tidelog config init single.toml
  tidelog config init db2.toml --id 2 --name orders --nodes db1:7101,db2:7101,db3:7101 --data-dir /var/lib/tidelog
  tidelog config init . --host db1 --id 11 --nodes 11=db1:7101,21=db2:7101,31=db3:7101 --data-dir /mnt/a/tidelog
  tidelog config init db1.toml --id 1 --nodes db1:7101,db2:7101,db3:7101 --set security.ca=pki/ca.pem --set security.certificate=pki/node-1.pem --set security.key=pki/node-1.key

To set up a cluster of three nodes with TLS:
1. Create certificates with `tidelog pki init` and `tidelog pki issue`, and copy ca.pem and each node's two files to \
its host.
2. Run this command on each host, with the same --name and --nodes and a different --id. Pass the certificates with \
--set, as in the last example, which turns TLS on. Without them, a node only starts on a loopback address, unless you choose plaintext \
with --set security.mode=plaintext.
3. On each host, run `tidelog init --config FILE` once, and then `tidelog serve --config FILE`.

A node runs one or more shards, which are event-loop threads with their own WAL and port. With --host, or with an \
address other than loopback, the file gives the node one shard for each physical CPU core, and pins the shards to \
those cores with node.cpus. To share the cores with other processes, pass --set node.cpus=any. The number of shards \
is fixed once the data directory exists, so choose another one now with --set node.shards=N. The node then uses its \
own port and one more for each further shard, and serves metrics 79 ports higher (7180 for 7101).

A host with several drives runs one node for each drive. Pass --host, and list one directory on each drive in \
--data-dir. The command then writes one file for each node (ID.toml, ID+1.toml and so on), divides the cores equally \
among them, and gives them ports that are 100 apart. List only the first node of each host in --nodes; the others \
join the cluster afterwards.";

/// The comment at the top of the generated file.
const FILE_HEADER: &str = "\
# The configuration of a Tidelog node. `tidelog config check FILE` checks this file,
# `tidelog config show FILE` lists all settings, and `tidelog doctor` recommends a profile.
";
/// The port of a host's first node.
pub(crate) const FIRST_PORT: u16 = 7101;
/// The distance between the ports of consecutive nodes on a host.
pub(crate) const PORT_STRIDE: u16 = 100;
/// The distance from a node's port to its admin port.
const ADMIN_PORT_OFFSET: u16 = 79;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The file to write (default: node.toml). With --host, the directory to write the files to (default: /etc/tidelog)
    #[arg(value_name = "PATH")]
    path: Option<PathBuf>,
    /// The id of this node, which must be unique in the cluster. With --host, the id of the host's first node
    #[arg(long, value_name = "ID", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    id: u64,
    /// Name of the cluster. It must be the same on all nodes
    #[arg(long, value_name = "NAME", default_value = "tidelog")]
    name: String,
    /// The initial members of the cluster, separated by commas, each as HOST:PORT or ID=HOST:PORT. Without ids, the
    /// members are numbered 1, 2, 3 and so on. The list must be the same on all nodes
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', default_value = "127.0.0.1:7101", value_parser = parse_member)]
    nodes: Vec<(Option<u64>, Address)>,
    /// The node's data directory. With --host, one directory for each drive, separated by commas. Default: data/n1 for
    /// node 1, and so on
    #[arg(long, value_name = "DIR", value_delimiter = ',')]
    data_dir: Vec<PathBuf>,
    /// Name of this machine, for a host that runs several nodes. Two replicas of a partition are never placed on the
    /// same host
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// The address at which others reach this node, or the host's first node. Default: its entry in --nodes, or else
    /// the name in --host with port 7101
    #[arg(long, value_name = "ADDRESS", value_parser = flag::address, help_heading = "Advanced")]
    address: Option<Address>,
    /// Allow several data directories on the same drive, for testing
    #[arg(long, requires = "host", help_heading = "Advanced")]
    shared_drive: bool,
    /// Profiles (sets of tuning settings) to apply, separated by commas: built-in names such as nvme, or
    /// profile files. If a profile sets node.shards, a node gets at most that many cores
    #[arg(long, value_name = "PROFILE,...", value_delimiter = ',')]
    profile: Vec<String>,
    /// Set any configuration key, such as node.shards=4. {id} in the value is replaced with the node's id. The flag can
    /// be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Overwrite existing files
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    output: OutputArgs,
}

fn parse_member(text: &str) -> Result<(Option<u64>, Address), String> {
    let Some((id, address)) = text.split_once('=') else { return Ok((None, flag::address(text)?)) };
    Ok((Some(id.parse().map_err(|_| format!("node id {id:?} is not a number"))?), flag::address(address)?))
}

/// Returns the absolute path with `..` resolved, and with symlinks resolved as far as the path exists.
fn resolve_path(dir: &Path) -> PathBuf {
    std::path::absolute(dir).unwrap_or(dir.to_owned()).components().fold(PathBuf::new(), |mut path, part| {
        if part == Component::ParentDir {
            path.pop();
        } else {
            path.push(part);
        }
        path.canonicalize().unwrap_or(path)
    })
}

/// Attributes an error to the command line, and removes the source positions of its diagnostics, because they refer to
/// generated text that the user never sees.
fn attribute_to_command_line(mut error: ConfigError) -> ConfigError {
    if let ConfigError::Invalid { source_name, diagnostics } = &mut error {
        *source_name = "the command line".into();
        diagnostics.iter_mut().for_each(|diagnostic| diagnostic.at = None);
    }
    error
}

impl Args {
    /// Returns the id and the address of each initial member in `--nodes`.
    fn members(&self) -> impl Iterator<Item = (u64, &Address)> {
        (1..).zip(&self.nodes).map(|(position, (id, address))| (id.unwrap_or(position), address))
    }

    /// Whether `--set` gives a value for `key`.
    fn is_key_set(&self, key: &str) -> bool {
        self.set.iter().any(|assignment| assignment.split_once('=').is_some_and(|(name, _)| name == key))
    }

    /// The address of the host's first node, if the flags give one.
    fn first_address(&self) -> Result<Option<Address>, Failure> {
        let listed_address = self.members().find(|(id, _)| *id == self.id).map(|(_, address)| address);
        match (self.address.as_ref().or(listed_address), &self.host) {
            (None, Some(host)) => flag::address(&format!("{host}:{FIRST_PORT}")).map(Some).map_err(|_| {
                Failure::usage(format!(
                    "--host {host} is not a valid host name: pass the node's address with \
                    --address"
                ))
            }),
            (address, _) => Ok(address.cloned()),
        }
    }

    /// Returns the configuration keys that assign ports and cores to the node with this `index` on the host.
    fn port_and_core_keys(
        &self,
        first_address: &Address,
        index: usize,
        cores: &[usize],
    ) -> Result<Vec<(&'static str, String)>, Failure> {
        let port = |offset: u16| {
            let port =
                usize::from(first_address.port()) + index * usize::from(PORT_STRIDE) + usize::from(offset);
            u16::try_from(port).map_err(|_| {
                Failure::usage(format!(
                    "the ports derived from {first_address} would exceed 65535: use \
                    a lower port"
                ))
            })
        };
        // A host name may resolve to a different address on the host itself, so a node that is addressed by name
        // listens on all interfaces, and advertises the name.
        let can_bind = first_address.socket().is_some() || first_address.is_loopback();
        let listen_address = if can_bind {
            first_address.clone()
        } else {
            SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)).into()
        };
        let mut keys = Vec::new();
        if !self.is_key_set("node.listen") && !self.is_key_set("node.advertise") {
            keys.push(("node.listen", listen_address.with_port(port(0)?).to_string()));
            keys.extend(
                (!can_bind).then_some(("node.advertise", first_address.with_port(port(0)?).to_string())),
            );
        }
        if self.host.is_none() && first_address.is_loopback() {
            // Loopback nodes without `--host` share a machine and often have adjacent ports, so they get no admin port
            // or cores. They need a listen address only if `--address` is given, because it otherwise comes from
            // `--nodes`.
            keys.retain(|_| self.address.is_some());
            return Ok(keys);
        }
        keys.push(("admin.listen", listen_address.with_port(port(ADMIN_PORT_OFFSET)?).to_string()));
        keys.extend(self.host.clone().map(|host| ("node.host", host)));
        let requested_shards =
            self.set.iter().find_map(|assignment| assignment.strip_prefix("node.shards=")?.parse().ok());
        let mut profile_config = Config::single("");
        self.profile.iter().try_for_each(|name| profile_config.apply_profile(name))?;
        let profile_sets_shards =
            !matches!(profile_config.origin("node.shards"), Origin::Default | Origin::Derived(_))
                && profile_config.node.shards > 0;
        let shards_max = if profile_sets_shards {
            cores.len().min(profile_config.node.shards as usize)
        } else {
            cores.len()
        };
        let cores = cores.get(..requested_shards.unwrap_or(shards_max)).unwrap_or_default();
        if !cores.is_empty() && !self.is_key_set("node.cpus") {
            keys.push(("node.cpus", Vec::from_iter(cores.iter().map(usize::to_string)).join(",")));
            keys.push(("node.shards", cores.len().to_string()));
        }
        keys.retain(|(key, _)| !self.is_key_set(key));
        Ok(keys)
    }

    /// Builds the configurations of all nodes, one for each data directory.
    fn configs(&self) -> Result<Vec<Config>, Failure> {
        let default_dirs = [PathBuf::from(format!("data/n{}", self.id))];
        let dirs = if self.data_dir.is_empty() { &default_dirs[..] } else { &self.data_dir };
        if dirs.len() > 1 && self.host.is_none() {
            return Err(Failure::usage(
                "several data directories require --host NAME, which keeps two replicas of a partition from being \
                 placed on this machine",
            ));
        }
        if let Some(host) = self.host.as_ref().filter(|host| *host == "none" || host.parse::<u64>().is_ok()) {
            return Err(Failure::usage(format!(
                "invalid --host {host}: a host name must not be a number or \"none\""
            )));
        }
        if let Some(key) = ["node.id", "node.host", "node.data_dir"]
            .iter()
            .find(|key| self.host.is_some() && self.is_key_set(key))
        {
            return Err(Failure::usage(format!(
                "--set cannot change {key} with --host: use --id, --host and --data-dir"
            )));
        }
        let resolved_dirs = Vec::from_iter(dirs.iter().map(|dir| resolve_path(dir)));
        let devices = Vec::from_iter(dirs.iter().map(|dir| Storage::of(dir).device));
        let drive_name = |index: usize| match &devices[index] {
            Some(device) => device.name.clone(),
            None => nearest_existing(&dirs[index])
                .metadata()
                .map_or(String::new(), |metadata| format!("file system {}", metadata.dev())),
        };
        // Check each pair of directories.
        for (i, j) in (0..dirs.len()).flat_map(|j| (0..j).map(move |i| (i, j))) {
            let first = dirs[i].display();
            let second = dirs[j].display();
            if resolved_dirs[i].starts_with(&resolved_dirs[j])
                || resolved_dirs[j].starts_with(&resolved_dirs[i])
            {
                return Err(Failure::usage(format!(
                    "{first} and {second} overlap: each node needs its own directory"
                )));
            } else if drive_name(i) == drive_name(j) && !self.shared_drive {
                let reason = format!(
                    "{first} and {second} are on the same drive ({}): mount the drives first",
                    drive_name(i)
                );
                return Err(Failure::usage(reason + ". For a test, add --shared-drive"));
            }
        }
        let numa_nodes = devices.iter().map(|device| device.as_ref()?.leaves().first()?.numa_node);
        let allowed_cpus = tidelog_io::cores().map_err(Failure::failed)?;
        let cores =
            cores::divide(cores::physical_cores(Path::new("/"), &allowed_cpus), &Vec::from_iter(numa_nodes));
        let first_address = self.first_address()?;
        let mut configs = Vec::new();
        for (index, dir) in dirs.iter().enumerate() {
            let id = self.id.saturating_add(index as u64);
            let mut builder = Config::builder(&self.name).node(id, dir);
            for name in &self.profile {
                // Profile paths in a configuration file are relative to that file's directory, so make them absolute.
                let file = Path::new(name).canonicalize().ok().filter(|_| name.ends_with(".toml"));
                builder = builder.profile(&file.map_or(name.clone(), |file| file.display().to_string()));
            }
            for (id, address) in self.members() {
                builder = builder.initial_member_at(id, [address.clone()]);
            }
            for (key, value) in first_address.as_ref().map_or(Ok(Vec::new()), |first_address| {
                self.port_and_core_keys(first_address, index, &cores[index])
            })? {
                builder = builder.set(key, value);
            }
            for assignment in &self.set {
                let (key, value) = assignment.split_once('=').ok_or_else(|| {
                    Failure::usage(format!("invalid --set {assignment}: expected KEY=VALUE"))
                })?;
                builder = builder.set(key, value.replace("{id}", &id.to_string()));
            }
            configs.push(builder.build().map_err(attribute_to_command_line)?);
        }
        self.check_addresses(&configs).map(|()| configs)
    }

    /// Rejects IDs and addresses that cannot form a cluster.
    fn check_addresses(&self, configs: &[Config]) -> Result<(), Failure> {
        for (index, config) in configs.iter().enumerate() {
            let node_id = config.node.id.get();
            let address = config.advertised_address();
            // A member must match this node in both id and address, or in neither.
            let is_mismatch = |(id, listed_address): &(u64, &Address)| {
                (*id == node_id) != (Some(*listed_address) == address.as_ref())
            };
            if let Some((id, listed_address)) =
                self.members().find(is_mismatch).filter(|_| self.host.is_some())
            {
                return Err(Failure::usage(format!(
                    "--nodes has node {id} at {listed_address}, but this host would get node {node_id} at {}. Write \
                     each member as ID=ADDRESS, and give each host its own --id, such as 11, 21 and 31",
                    address.map_or(String::new(), |address| address.to_string())
                )));
            }
            if index > 0 && config.local_member().is_some() {
                return Err(Failure::usage(format!(
                    "--nodes lists node {node_id}: list only the first node of each host"
                )));
            }
            let shares_address = |earlier_config: &Config| {
                earlier_config.advertised_address() == address
                    || earlier_config.admin.listen.is_some()
                        && earlier_config.admin.listen == config.admin.listen
            };
            if configs[..index].iter().any(shares_address) {
                return Err(Failure::usage(
                    "--set gives several nodes the same address: use --address instead",
                ));
            }
        }
        Ok(())
    }
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let configs = args.configs()?;
    let path_for = |config: &Config| match args.host {
        Some(_) => {
            args.path.as_deref().unwrap_or("/etc/tidelog".as_ref()).join(format!("{}.toml", config.node.id))
        }
        None => args.path.clone().unwrap_or("node.toml".into()),
    };
    if let Some(path) =
        configs.iter().map(path_for).find(|path| !args.force && path.symlink_metadata().is_ok())
    {
        return Err(Failure::failed(format!("{} already exists", path.display()))
            .advise("choose another path, or overwrite the file with --force"));
    }
    for config in &configs {
        let path = path_for(config);
        let id = config.node.id;
        let name = path.display().to_string();
        let create_result =
            path.parent().filter(|_| args.host.is_some()).map_or(Ok(()), std::fs::create_dir_all);
        let file = create_result.and_then(|()| std::fs::File::create(&path));
        let write_result = file.and_then(|mut file| file.write_all(render_config(config).as_bytes()));
        write_result.map_err(|error| Failure::failed(format!("cannot write {name}: {error}")))?;
        let warnings = config.warnings.iter().map(|warning| format!("{}: {}", warning.key, warning.problem));
        let start_errors = tidelog_net::internal::config_errors(config).into_iter();
        for warning in
            warnings.chain(start_errors.map(|error| format!("node {id} would not start yet: {error}")))
        {
            crate::logging::eprint_line(&format!("warning: {warning}"));
        }
        // A node that is not an initial member has to join through one.
        let (_, first_member_address) = &args.nodes[0];
        let join_flag =
            config.local_member().map_or(format!(" --join {first_member_address}"), |_| String::new());
        let shards = config.node.shards;
        let address = config.advertised_address();
        let json = serde_json::json!({
            "file": name, "node": id, "cluster": args.name, "address": address, "shards": shards,
            "cpus": config.node.cpus, "joins": !join_flag.is_empty(),
        });
        let shards_suffix =
            if shards > 1 { format!(", with {}", count(shards.into(), "shard")) } else { String::new() };
        let cores = Vec::from_iter(config.node.cpus.iter().map(ToString::to_string)).join(",");
        let pinning = match cores.is_empty() {
            true => String::new(),
            false => format!(
                " It pins the shards to the CPU cores {cores}; remove node.cpus if other processes need them."
            ),
        };
        let next_step =
            format!("Next, create its data directory with `tidelog init --config {name}{join_flag}`");
        args.output.print(
            &json,
            format!(
                "wrote {name} for node {id} of cluster {:?}{shards_suffix}.{pinning} {next_step}",
                args.name
            ),
        )?;
    }
    Ok(Exit::Success)
}

/// Renders the configuration file. It has only the values that the flags gave or that this command chose.
fn render_config(config: &Config) -> String {
    format!("{FILE_HEADER}\n{}", config.to_minimal_toml().trim_start())
}
