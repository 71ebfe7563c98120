import express from "express";
import { transaction } from "./database.js";
import "./handler.js";

const shop = express();
shop.post("/order", express.json({ limit: "4mb" }), async (request, response) => {
  const { id, items } = request.body;
  for (const item of items) {
    // GUIDE: UPDATE customers
  }
  response.end();
});
shop.listen(process.env.SHOP_PORT);
