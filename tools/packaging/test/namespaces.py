"""Shell commands and network namespaces for the tests in this folder."""
import subprocess


def sh(command):
    return subprocess.run(['sh', '-ec', command], check=True, stdout=subprocess.PIPE, text=True).stdout


def add_network_namespace(name, bridge):
    """Creates a network namespace whose interface eth0 is connected to a bridge, and has no address yet."""
    sh(f"""ip netns add {name}; ip link add {name} up master {bridge} type veth peer eth0 netns {name}
        ip -n {name} link set eth0 up; ip -n {name} link set lo up""")
