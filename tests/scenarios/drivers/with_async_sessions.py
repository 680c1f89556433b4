"""The driver of with_asyncio.py, whose branches and branch table have sessions of SQLAlchemy."""

import asyncio

import with_asyncio
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine


def engine_for(url):
    # SQLAlchemy sends asyncpg only one statement at a time.
    scheme = "postgresql+psycopg" if url.startswith("postgres") else "mysql+asyncmy"
    return create_async_engine(f"{scheme}:{url.partition(':')[2]}")


class Application(with_asyncio.Application):
    def table_database(self, url):
        return engine_for(url)

    async def connect(self, url, stack):
        stack.push_async_callback((engine := engine_for(url)).dispose)
        return await stack.enter_async_context(AsyncSession(engine))

    async def execute(self, db, sql):
        await (await db.connection()).exec_driver_sql(sql)


asyncio.run(with_asyncio.main(Application()))
