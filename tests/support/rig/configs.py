"""The configuration files of nodes. A setting is a line of TOML with a dotted key."""


def write_config(path, node, addresses, *settings, cluster="test", data=None):
    """`addresses` are those of the members, by their numbers. Returns the path."""
    lines = [f'cluster = "{cluster}"', f"node = {node}", f'data = "{data or node}"', *settings]
    path.write_text("\n".join(lines + [f'nodes.{number} = "{address}"' for number, address in addresses.items()]))
    return path


def stream_settings(*names):
    return [f'resources.{name} = "stream"' for name in names]


def database_settings(name, url, folder, kind=None):
    """Writes the URL into the file `name` in the folder."""
    (folder / name).write_text(url)
    return [f'resources.{name} = "{kind or url.partition(":")[0]}"', f'databases.{name}.dsn_file = "{folder / name}"']
