"""The error for another release of Python or Ray says which side has which."""

from __future__ import annotations

import platform
import re

import pytest
from timetier.actors.runtime.ray_session import _cannot_connect


@pytest.mark.medium
def test_the_error_has_the_version_of_the_cluster_and_that_of_the_program():
    import ray
    from ray._private.utils import check_version_info

    with pytest.raises(RuntimeError) as raised:
        check_version_info({"ray_version": ray.__version__, "python_version": "3.11.99"}, "node")
    message = _cannot_connect("host:1", raised.value).message
    assert re.search(rf"cluster .* Python: 3\.11\.99 This process .* Python: {platform.python_version()}$", message)
