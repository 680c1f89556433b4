"""The driver of with_blocking.py, whose branch table has sessions of SQLAlchemy."""

import sqlalchemy
import with_blocking


class Application(with_blocking.Application):
    def table_database(self, url):
        return sqlalchemy.create_engine(f"postgresql+psycopg:{url.partition(':')[2]}")


with_blocking.main(Application())
