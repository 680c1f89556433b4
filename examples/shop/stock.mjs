/** The stock service. Its SQL joins the transaction of its caller. */

import express from "express";
import pg from "pg";
import { Client, PostgresResource, transactionMiddleware } from "verdict-client";

const client = new Client();
const { pool } = new PostgresResource(client, "stock", new pg.Pool({ connectionString: process.env.DATABASE_URL }));
const app = express().use(express.json()).use(transactionMiddleware(client));

app.post("/take", async (request, response) => {
  const { rows } = await pool.query(
    "UPDATE product SET items = items - 1 WHERE name = $1 AND items > 0 RETURNING price",
    [request.body.product],
  );
  if (rows.length === 0) response.status(409).json({ detail: "sold out" });
  else response.json(rows[0]);
});

app.listen(Number(process.env.PORT), "127.0.0.1");
