"""Derived tokens, compared with a model: those are refused whose subject was revoked after they were issued."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest
from timetier.cluster.api.http.gateway.derived_tokens import verify
from timetier.cluster.api.http.gateway.revocations import Revocations
from timetier.cluster.api.http.gateway.rights import DerivedRights, LinkedItem
from timetier.cluster.errors import InvalidRequest

from .cluster import Shape
from .over_http import RIGHTS
from .session import Session


class Tokens(Session):
    def _begin(self, shape: Shape) -> None:
        super()._begin(shape)
        self._is_revoked: dict[DerivedRights, bool] = {}  # a restored cluster has no tokens

    def issue_token(self, subject: str) -> None:
        if self.store is self.direct:
            with pytest.raises(InvalidRequest, match="gateway"):
                self.store.issue_token(subject, verbs=["read"], tables=["plain"], owners=[subject])
            return
        with pytest.raises(InvalidRequest, match="pass `tables`"):
            self.store.issue_token(subject, verbs=["read"], owners=[subject])
        token, expires = self.store.issue_token(subject, verbs=["read"], tables=["plain"], owners=[subject])
        rights = verify(token, {RIGHTS.name: RIGHTS})
        assert rights is not None
        assert (rights.subject, rights.owners, rights.expires) == (subject, (subject.encode(),), expires)
        assert rights.tables == ("plain",)
        self._is_revoked[rights] = False
        self._check_tokens()

    def issue_link(self, subject: str) -> None:
        if self.store is self.direct:
            with pytest.raises(InvalidRequest, match="gateway"):
                self.store.issue_link("plain", subject, 7)
            return
        path = self.store.issue_link("plain", subject, 7, id="x", subject=subject).path
        rights = verify(path.rpartition("/")[2], {RIGHTS.name: RIGHTS})
        assert rights is not None
        assert (rights.verbs, rights.owners, rights.link) == ((), (subject.encode(),), LinkedItem(7, b"x", ""))
        self._is_revoked[rights] = False
        self._check_tokens()

    def revoke_subject(self, subject: str) -> None:
        if self.store is self.direct:
            with pytest.raises(InvalidRequest, match="gateway"):
                self.store.revoke_subject(subject)
            return
        with mock.patch("timetier.cluster.api.http.gateway.revocations.time", SimpleNamespace(time=lambda: 0.0)):
            self.store.revoke_subject(subject)  # by the real clock, the rows of these nodes could be due for removal
        self._is_revoked |= {rights: True for rights in self._is_revoked if rights.subject == subject}
        self._check_tokens()

    def _check_tokens(self) -> None:
        copy = Revocations(self.client, RIGHTS.digest)
        self.loop.run(copy.catch_up())
        assert {one: copy.has_revoked(one.subject, one.issued_at) for one in self._is_revoked} == self._is_revoked
        self.wait()  # or late messages would count towards the cost of the next call
