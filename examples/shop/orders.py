"""The order service. An order takes a product from the stock service, and charges the customer here."""

import os

import httpx
import verdict
from fastapi import FastAPI, HTTPException
from psycopg_pool import ConnectionPool
from verdict.context import intercept

pool = ConnectionPool(os.environ["DATABASE_URL"], open=True)
client = verdict.Client()
client.name_database("orders", pool)
stock = intercept(httpx.Client(base_url=os.environ["STOCK_URL"], trust_env=False))
app = FastAPI()


@app.post("/orders")
def place_order(customer: str, product: str) -> dict[str, int]:
    def order(_: verdict.Transaction) -> int:
        taken = stock.post("/take", json={"product": product})
        if taken.status_code == httpx.codes.CONFLICT:
            raise HTTPException(409, "sold out")
        price: int = taken.raise_for_status().json()["price"]
        with pool.connection() as database:
            charge = "UPDATE customer SET balance = balance - %s WHERE name = %s AND balance >= %s"
            if database.execute(charge, [price, customer, price]).rowcount == 0:
                raise HTTPException(402, "not enough money")
        return price

    return {"paid": client.retrying(order)}
