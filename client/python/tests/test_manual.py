"""The examples in the guide. The comment after each `print` is what it prints."""

import re

import pytest
from harness import PACKAGE_DIR, Servers, python_process


@pytest.mark.slow
def test_the_guide_prints_what_it_says(servers: Servers) -> None:
    node = servers.start_node()
    guide = (PACKAGE_DIR.parents[1] / "docs/guide/python.md").read_text()
    program = "\n".join(re.findall(r"```python\n(.*?)```", guide, re.DOTALL))
    with python_process(node.address, "-c", program.replace("127.0.0.1:8050", node.address)) as process:
        output, errors = process.communicate()
    assert errors == ""
    assert output.splitlines() == re.findall(r"print\(.*\)  # (.*)", program)
