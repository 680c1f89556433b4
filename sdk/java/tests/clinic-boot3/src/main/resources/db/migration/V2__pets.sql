CREATE TABLE pet (
    id int AUTO_INCREMENT PRIMARY KEY,
    owner_id int NOT NULL REFERENCES owner (id),
    name varchar(10) NOT NULL
);
INSERT INTO owner (name) VALUES ('Ada');
INSERT INTO pet (owner_id, name) VALUES (1, 'Rex');
