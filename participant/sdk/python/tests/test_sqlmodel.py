import pytest
from sqlmodel import Field, Session, SQLModel, select
from support import UNENLISTED, call_unavailable_service

import synod
from synod.sqlalchemy import enlist


class Wallet(SQLModel, table=True):
    __tablename__ = "accounts"
    id: int | None = Field(default=None, primary_key=True)
    balance: int


def test_usual_helpers_can_be_retried_and_return_complete_objects(client, engine, balances):
    failures = [call_unavailable_service]

    @client.transactional(max_attempts=2)
    def work():
        session = enlist(engine, class_=Session)
        wallet = session.exec(select(Wallet)).one()
        wallet.sqlmodel_update({"balance": wallet.balance - 10})
        session.add_all([wallet, Wallet.model_validate({"balance": 5})])
        session.commit()
        if failures:
            failures.pop()()
        return wallet

    assert work().model_dump() == {"id": 1, "balance": 90}
    assert balances() == [90, 5]


def test_object_of_an_unenlisted_session_cannot_be_changed(client, engine, balances):
    with Session(engine) as session:
        wallet = session.get(Wallet, 1)
        with pytest.raises(synod.UsageError, match=UNENLISTED), client.transaction():
            wallet.sqlmodel_update({"balance": 90})
        session.commit()
    assert balances() == [100]
