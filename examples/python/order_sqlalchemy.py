"""Writes an order and its task in one transaction."""

import os

from sqlalchemy import create_engine, func, text
from sqlalchemy.orm import Session

from cronoq import outbox_text

engine = create_engine(os.environ["DATABASE_URL"])

# docs: outbox
with Session(engine) as session, session.begin():
    order = session.scalar(text("INSERT INTO orders (item) VALUES ('tea') RETURNING id"))
    key = session.scalar(func.cronoq_outbox.submit(outbox_text("invoice", {"order": order})))
# docs: end
print(order, key)
